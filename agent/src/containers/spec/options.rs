//! Parses a container's `options:` key, which holds `docker create` flags, into an engine API
//! request.

use std::collections::HashMap;
use std::time::Duration;

use bollard::models::{
    ContainerCreateBody, DeviceMapping, DeviceRequest, HealthConfig, HostConfig, Mount, MountType,
    ResourcesUlimits, RestartPolicy,
};

use super::ports;

/// The settings of a container other than its image.
#[derive(Clone, Debug, Default)]
pub(crate) struct Options {
    /// The request body for creating the container.
    pub(crate) body: ContainerCreateBody,
    /// Overrides for the image's health check. Fields that the options do not set are `None`.
    pub(crate) health: HealthConfig,
    /// Additional host names of the container in the job's network.
    pub(crate) aliases: Vec<String>,
    pub(crate) platform: String,
    /// The container name from `--name`.
    pub(crate) name: Option<String>,
}

/// Short flags and their long forms.
const SHORT: [(char, &str); 12] = [
    ('c', "cpu-shares"),
    ('e', "env"),
    ('h', "hostname"),
    ('i', "interactive"),
    ('l', "label"),
    ('m', "memory"),
    ('p', "publish"),
    ('P', "publish-all"),
    ('t', "tty"),
    ('u', "user"),
    ('v', "volume"),
    ('w', "workdir"),
];

/// Boolean flags, which need no value.
const SWITCHES: [&str; 9] = [
    "init",
    "interactive",
    "no-healthcheck",
    "oom-kill-disable",
    "privileged",
    "publish-all",
    "read-only",
    "rm",
    "tty",
];

impl Options {
    /// Parses an `options:` string.
    ///
    /// # Errors
    ///
    /// A message that names the invalid or unsupported option.
    pub(crate) fn parse(line: &str) -> Result<Self, String> {
        let mut options = Self::default();
        let mut words = split(line, false).into_iter();
        while let Some(word) = words.next() {
            let (name, given) = name_and_value(&word).ok_or_else(|| {
                let why = format!("`{word}` in `options` is not a `docker create` option");
                match line.contains('\'') {
                    true => {
                        format!(
                            "{why}; use double quotes to group words, because single quotes do not"
                        )
                    }
                    false => why,
                }
            })?;
            let value = match given {
                Some(value) => value,
                None if SWITCHES.contains(&name) => "true".to_owned(),
                None => words.next().ok_or_else(|| format!("`--{name}` requires a value"))?,
            };
            options.set(name, &value).map_err(|why| format!("`--{name}` in `options`: {why}"))?;
        }
        Ok(options)
    }

    /// Returns the request's `HostConfig`, creating it if necessary.
    pub(crate) fn host(&mut self) -> &mut HostConfig {
        self.body.host_config.get_or_insert_default()
    }

    #[allow(clippy::too_many_lines, reason = "one line for each option")]
    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let text = || Some(value.to_owned());
        let body = &mut self.body;
        match name {
            "env" => push(&mut body.env, value),
            "user" => body.user = text(),
            "workdir" => body.working_dir = text(),
            "hostname" => body.hostname = text(),
            "domainname" => body.domainname = text(),
            "entrypoint" => body.entrypoint = Some(vec![value.to_owned()]),
            "stop-signal" => body.stop_signal = text(),
            "stop-timeout" => body.stop_timeout = Some(number(value)?),
            "label" => insert(&mut body.labels, value),
            "name" | "network-alias" => {
                self.aliases.push(value.to_owned());
                if name == "name" {
                    self.name = text();
                }
            }
            "platform" => value.clone_into(&mut self.platform),
            "volume" => self.volume(value),
            "publish" | "expose" => {
                let publish = name == "publish";
                ports::read(value)?.into_iter().for_each(|port| port.add_to(body, publish));
            }
            "health-cmd" => {
                self.health.test = Some(vec!["CMD-SHELL".to_owned(), value.to_owned()]);
            }
            "no-healthcheck" => self.health.test = Some(vec!["NONE".to_owned()]),
            "health-interval" => self.health.interval = Some(duration(value)?),
            "health-timeout" => self.health.timeout = Some(duration(value)?),
            "health-start-period" => self.health.start_period = Some(duration(value)?),
            "health-start-interval" => self.health.start_interval = Some(duration(value)?),
            "health-retries" => self.health.retries = Some(number(value)?),
            "interactive" => body.open_stdin = Some(true),
            "tty" => body.tty = Some(true),
            // Ignored: the container is always removed with its job, and its output goes to the
            // job's log.
            "pull" | "rm" | "log-driver" | "log-opt" => (),
            _ => return self.set_host(name, value),
        }
        Ok(())
    }

    fn set_host(&mut self, name: &str, value: &str) -> Result<(), String> {
        let text = || Some(value.to_owned());
        let is_on = || match value {
            "true" | "1" => Ok(Some(true)),
            "false" | "0" => Ok(Some(false)),
            _ => Err(format!("expected `true` or `false`, found `{value}`")),
        };
        let host = self.host();
        match name {
            "init" => host.init = is_on()?,
            "privileged" => host.privileged = is_on()?,
            "read-only" => host.readonly_rootfs = is_on()?,
            "publish-all" => host.publish_all_ports = is_on()?,
            "oom-kill-disable" => host.oom_kill_disable = is_on()?,
            "oom-score-adj" => host.oom_score_adj = Some(number(value)?),
            "memory" => host.memory = Some(size(value)?),
            "memory-reservation" => host.memory_reservation = Some(size(value)?),
            "memory-swap" if value == "-1" => host.memory_swap = Some(-1),
            "memory-swap" => host.memory_swap = Some(size(value)?),
            "memory-swappiness" => host.memory_swappiness = Some(number(value)?),
            "shm-size" => host.shm_size = Some(size(value)?),
            "cpus" => host.nano_cpus = Some((decimal(value)? * 1e9) as i64),
            "cpu-shares" => host.cpu_shares = Some(number(value)?),
            "cpu-period" => host.cpu_period = Some(number(value)?),
            "cpu-quota" => host.cpu_quota = Some(number(value)?),
            "cpuset-cpus" => host.cpuset_cpus = text(),
            "cpuset-mems" => host.cpuset_mems = text(),
            "pids-limit" => host.pids_limit = Some(number(value)?),
            "cap-add" => push(&mut host.cap_add, value),
            "cap-drop" => push(&mut host.cap_drop, value),
            "security-opt" => push(&mut host.security_opt, value),
            "group-add" => push(&mut host.group_add, value),
            "add-host" => push(&mut host.extra_hosts, value),
            "dns" => push(&mut host.dns, value),
            "dns-search" => push(&mut host.dns_search, value),
            "dns-opt" | "dns-option" => push(&mut host.dns_options, value),
            "link" => push(&mut host.links, value),
            "volumes-from" => push(&mut host.volumes_from, value),
            "device-cgroup-rule" => push(&mut host.device_cgroup_rules, value),
            "network" | "net" => host.network_mode = text(),
            "ipc" => host.ipc_mode = text(),
            "pid" => host.pid_mode = text(),
            "uts" => host.uts_mode = text(),
            "userns" => host.userns_mode = text(),
            "cgroupns" => {
                let mode = value
                    .parse()
                    .map_err(|_| format!("expected `host` or `private`, found `{value}`"))?;
                host.cgroupns_mode = Some(mode);
            }
            "runtime" => host.runtime = text(),
            "restart" => host.restart_policy = Some(restart(value)?),
            "cgroup-parent" => host.cgroup_parent = text(),
            "sysctl" => insert(&mut host.sysctls, value),
            "storage-opt" => insert(&mut host.storage_opt, value),
            "tmpfs" => {
                let (path, options) = value.split_once(':').unwrap_or((value, ""));
                let all = host.tmpfs.get_or_insert_default();
                all.insert(path.to_owned(), options.to_owned());
            }
            "device" => host.devices.get_or_insert_default().push(device(value)),
            "gpus" => host.device_requests.get_or_insert_default().push(gpus(value)?),
            "ulimit" => host.ulimits.get_or_insert_default().push(ulimit(value)?),
            "mount" => host.mounts.get_or_insert_default().push(mount(value)?),
            _ => {
                return Err(
                    "unknown or unsupported `docker create` option; put arguments for the image's \
                     program in the service's `command`"
                        .to_owned(),
                );
            }
        }
        Ok(())
    }

    /// Whether processes in the container can reach ports on the host.
    pub(crate) fn reaches_machine(&self) -> bool {
        let Some(host) = &self.body.host_config else { return false };
        let mut name_and_value = host.extra_hosts.iter().flatten();
        name_and_value.any(|name| name.ends_with(":host-gateway")) || self.uses_host_network()
    }

    pub(crate) fn uses_host_network(&self) -> bool {
        self.body.host_config.as_ref().and_then(|host| host.network_mode.as_deref()) == Some("host")
    }

    /// Returns the fixed host ports that the container publishes.
    pub(crate) fn ports(&self) -> Vec<u16> {
        let host = self.body.host_config.as_ref();
        ports::fixed_host_ports(host.and_then(|host| host.port_bindings.as_ref()))
    }

    /// Adds a volume in the format `[HOST:]CONTAINER[:OPTIONS]`.
    pub(crate) fn volume(&mut self, value: &str) {
        match value.contains(':') {
            true => push(&mut self.host().binds, value),
            false => push(&mut self.body.volumes, value),
        }
    }
}

/// Parses a flag into its long name and its inline value, if it has one.
fn name_and_value(word: &str) -> Option<(&str, Option<String>)> {
    if let Some(long) = word.strip_prefix("--") {
        let (name, value) = long.split_once('=').map_or((long, None), |(n, v)| (n, Some(v)));
        return (!name.is_empty()).then(|| (name, value.map(str::to_owned)));
    }
    let mut letters = word.strip_prefix('-')?.chars();
    let letter = letters.next()?;
    let (_, name) = SHORT.iter().find(|(short, _)| *short == letter)?;
    let rest = letters.as_str();
    if SWITCHES.contains(name) {
        // Ignore any further letters, such as the `t` in `-it`. Neither `-i` nor `-t` has an effect
        // here.
        return Some((name, None));
    }
    let value = rest.strip_prefix('=').unwrap_or(rest);
    Some((name, (!rest.is_empty()).then(|| value.to_owned())))
}

/// Splits a command line into words by the rules of .NET (checked with 3.1.23), which GitHub's
/// runner uses instead of shell rules.
///
/// Blanks separate words, double quotes keep them together, and a backslash is special only before
/// a double quote. If `kept` is set, a newline is part of a word, as in .NET. Otherwise it
/// separates words.
pub(crate) fn split(line: &str, kept: bool) -> Vec<String> {
    let (mut words, mut word, mut quoted) = (Vec::new(), None::<String>, false);
    let mut letters = line.chars().peekable();
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => {
                let mut count = 1;
                while letters.next_if_eq(&'\\').is_some() {
                    count += 1;
                }
                let is_before_quote = letters.peek() == Some(&'"');
                let kept = if is_before_quote { count / 2 } else { count };
                let word = word.get_or_insert_default();
                word.extend(std::iter::repeat_n('\\', kept));
                if is_before_quote && count % 2 == 1 {
                    word.extend(letters.next());
                }
            }
            '"' if quoted && letters.next_if_eq(&'"').is_some() => {
                word.get_or_insert_default().push('"');
            }
            '"' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            ' ' | '\t' if !quoted => words.extend(word.take()),
            '\n' | '\r' if !quoted && !kept => words.extend(word.take()),
            _ => word.get_or_insert_default().push(letter),
        }
    }
    words.extend(word);
    words
}

fn push(list: &mut Option<Vec<String>>, value: &str) {
    list.get_or_insert_default().push(value.to_owned());
}

fn insert(map: &mut Option<HashMap<String, String>>, value: &str) {
    let (name, value) = value.split_once('=').unwrap_or((value, ""));
    map.get_or_insert_default().insert(name.to_owned(), value.to_owned());
}

fn number(value: &str) -> Result<i64, String> {
    value.parse().map_err(|_| format!("expected an integer, found `{value}`"))
}

fn decimal(value: &str) -> Result<f64, String> {
    value.parse().map_err(|_| format!("expected a number, found `{value}`"))
}

/// Parses a size such as `512m` into bytes.
fn size(value: &str) -> Result<i64, String> {
    let lower = value.to_ascii_lowercase();
    let short = lower.strip_suffix("ib").or(lower.strip_suffix('b')).unwrap_or(&lower);
    let units = [('k', 10), ('m', 20), ('g', 30), ('t', 40)];
    let unit = units.iter().find(|(unit, _)| short.ends_with(*unit));
    let number = unit.map_or(short, |(unit, _)| short.trim_end_matches(*unit)).trim();
    let bytes =
        decimal(number).map_err(|_| format!("expected a size such as `512m`, found `{value}`"))?;
    Ok((bytes * f64::from(1 << 10_u32).powi(unit.map_or(0, |(_, bits)| bits / 10))) as i64)
}

/// Parses a duration such as `1m30s` into nanoseconds.
fn duration(value: &str) -> Result<i64, String> {
    let wrong = || format!("expected a duration such as `1m30s`, found `{value}`");
    let (mut rest, mut whole) = (value, Duration::ZERO);
    // As in Go's duration syntax, a bare `0` needs no unit.
    while !rest.is_empty() && value != "0" {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').ok_or_else(wrong)?;
        let number: f64 = rest[..end].parse().map_err(|_| wrong())?;
        let units = [
            ("ns", 1e-9),
            ("us", 1e-6),
            ("µs", 1e-6),
            ("ms", 1e-3),
            ("s", 1.0),
            ("m", 60.0),
            ("h", 3600.0),
        ];
        let unit =
            units.iter().find(|(unit, _)| rest[end..].starts_with(unit)).ok_or_else(wrong)?;
        let part = Duration::try_from_secs_f64(number * unit.1).map_err(|_| wrong())?;
        whole = whole.saturating_add(part);
        rest = &rest[end + unit.0.len()..];
    }
    i64::try_from(whole.as_nanos()).map_err(|_| wrong())
}

/// Parses `HOST[:CONTAINER[:PERMISSIONS]]`.
fn device(value: &str) -> DeviceMapping {
    let mut parts = value.split(':').map(str::to_owned);
    let path_on_host = parts.next();
    let path_in_container = parts.next().or_else(|| path_on_host.clone());
    let cgroup_permissions = parts.next().or_else(|| Some("rwm".to_owned()));
    DeviceMapping { path_on_host, path_in_container, cgroup_permissions }
}

/// Parses `no`, `always`, `unless-stopped` or `on-failure[:RETRIES]`.
fn restart(value: &str) -> Result<RestartPolicy, String> {
    let (name, times) = value.split_once(':').map_or((value, None), |(n, t)| (n, Some(t)));
    let name = name.parse().map_err(|_| format!("unknown restart policy `{value}`"))?;
    let maximum_retry_count = times.map(number).transpose()?;
    Ok(RestartPolicy { name: Some(name), maximum_retry_count })
}

fn gpus(value: &str) -> Result<DeviceRequest, String> {
    let capabilities = Some(vec![vec!["gpu".to_owned()]]);
    let value = value.trim_matches('"');
    if let Some(devices) = value.strip_prefix("device=") {
        let device_ids = Some(devices.split(',').map(str::to_owned).collect());
        return Ok(DeviceRequest { device_ids, capabilities, ..DeviceRequest::default() });
    }
    let count = Some(if value == "all" { -1 } else { number(value)? });
    Ok(DeviceRequest { count, capabilities, ..DeviceRequest::default() })
}

/// Parses `NAME=SOFT[:HARD]`.
fn ulimit(value: &str) -> Result<ResourcesUlimits, String> {
    let (name, limits) = value.split_once('=').ok_or("expected `NAME=SOFT:HARD`")?;
    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    let (soft, hard) = (Some(number(soft)?), Some(number(hard)?));
    Ok(ResourcesUlimits { name: Some(name.to_owned()), soft, hard })
}

/// Parses a mount such as `type=bind,source=PATH,target=PATH,readonly`.
fn mount(value: &str) -> Result<Mount, String> {
    let mut mount = Mount { typ: Some(MountType::VOLUME), ..Mount::default() };
    for part in value.split(',') {
        let (name, value) = part.split_once('=').unwrap_or((part, "true"));
        match name {
            "type" => {
                mount.typ = Some(match value {
                    "bind" => MountType::BIND,
                    "volume" => MountType::VOLUME,
                    "tmpfs" => MountType::TMPFS,
                    _ => {
                        return Err(format!(
                            "unsupported mount type `{value}`: expected `bind`, `volume` or \
                             `tmpfs`"
                        ));
                    }
                });
            }
            "source" | "src" => mount.source = Some(value.to_owned()),
            "target" | "dst" | "destination" => mount.target = Some(value.to_owned()),
            "tmpfs-size" => {
                mount.tmpfs_options.get_or_insert_default().size_bytes = Some(size(value)?);
            }
            "readonly" | "ro" => mount.read_only = Some(matches!(value, "true" | "1")),
            _ => return Err(format!("unsupported mount option `{name}`")),
        }
    }
    Ok(mount)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_accepts_bare_zero_and_rejects_overflow() {
        assert_eq!(duration("0"), Ok(0));
        duration(&format!("{}s", u64::MAX / 2).repeat(3)).unwrap_err();
    }

    #[test]
    fn lines_are_split_as_by_githubs_runner() {
        for (line, want) in [
            ("--a b  --c=d\n --e", "--a|b|--c=d|--e"),
            (r#"--health-cmd "pg_isready -U x""#, "--health-cmd|pg_isready -U x"),
            (r#"--a="b c"d "" 'e f'"#, "--a=b cd||'e|f'"),
            (r#"\"a\" b\\c "d\\" "e""f""#, r#""a"|b\\c|d\|e"f"#),
        ] {
            assert_eq!(split(line, false).join("|"), want, "{line}");
        }
    }

    #[test]
    fn options_map_to_engine_api_fields() {
        let line = "--health-cmd=x --health-interval 1m30s --health-retries=5 -e A=1 -eB --user 1:2 \
                    --cpus 1.5 --memory 512m --shm-size=1gb -it --init --cap-add SYS_PTRACE \
                    -v /a:/b:ro --volume /c --name db -p 80:81 --ulimit nofile=1:2 --tmpfs /t:size=1m \
                    --mount type=bind,src=/a,dst=/b,readonly --add-host a:1 --privileged=false";
        let options = Options::parse(line).unwrap();
        let Options { body, health, aliases, .. } = options;
        assert_eq!(health.test.unwrap(), ["CMD-SHELL", "x"]);
        assert_eq!((health.interval, health.retries), (Some(90_000_000_000), Some(5)));
        assert_eq!(
            (body.env.unwrap().join(" "), body.user.unwrap()),
            ("A=1 B".into(), "1:2".into())
        );
        assert_eq!(
            (body.volumes.unwrap(), aliases),
            (vec!["/c".to_owned()], vec!["db".to_owned()])
        );
        let host = body.host_config.unwrap();
        assert_eq!((host.nano_cpus, host.memory), (Some(1_500_000_000), Some(512 << 20)));
        assert_eq!(
            (host.shm_size, host.init, host.privileged),
            (Some(1 << 30), Some(true), Some(false))
        );
        assert_eq!(host.binds.unwrap(), ["/a:/b:ro"]);
        assert!(host.port_bindings.unwrap().contains_key("81/tcp"));
        assert_eq!(host.mounts.unwrap()[0].read_only, Some(true));
    }

    #[test]
    fn errors_name_the_offending_option() {
        for (line, want) in [
            (
                "--requirepass x",
                "`--requirepass` in `options`: unknown or unsupported `docker create` option; put \
                 arguments for the image's program in the service's `command`",
            ),
            ("x", "`x` in `options` is not a `docker create` option"),
            ("--user", "`--user` requires a value"),
            (
                "--memory much",
                "`--memory` in `options`: expected a size such as `512m`, found `much`",
            ),
            (
                "--health-interval 5",
                "`--health-interval` in `options`: expected a duration such as `1m30s`, found `5`",
            ),
        ] {
            assert_eq!(Options::parse(line).unwrap_err(), want);
        }
    }
}
