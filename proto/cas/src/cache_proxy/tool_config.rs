//! The environment variables and configuration files that point each build tool at the cache proxy.

use std::net::SocketAddr;

/// Environment variables that hold the URL (`http://HOST:PORT`) and the token of a job's cache
/// proxy.
pub const URL_VARIABLE: &str = "STEADING_CACHE_URL";
pub const TOKEN_VARIABLE: &str = "STEADING_CACHE_TOKEN";

/// A build tool that supports a remote cache.
#[derive(Debug)]
pub struct Tool {
    pub name: &'static str,
    /// Files in the root of a source tree, any of which indicates that the project uses this tool.
    pub marker_files: &'static [&'static str],
    /// Environment variables indicating that the user has configured a different cache. A name that
    /// ends in `_` is a prefix.
    ///
    /// If this list is empty, jobs do not configure the tool automatically, because the tool's own
    /// configuration files might conflict with the proxy's settings.
    pub override_variables: &'static [&'static str],
    /// Environment variables to set. Here and in `file`, `{address}` and `{token}` are replaced
    /// with the proxy's address and token.
    variables: &'static [(&'static str, &'static str)],
    /// For a tool that environment variables cannot configure: the path of its configuration file
    /// and the lines to add.
    file: Option<(&'static str, &'static str)>,
}

/// recc's cache key has the compiler's path but not its version. This shell line adds the versions
/// and targets of `$CC`, `$CXX` and the standard compilers on `PATH`.
const RECC_COMPILER: &str = "export RECC_REMOTE_PLATFORM_compiler=\"$(\
    for compiler in \"${CC:-cc}\" \"${CXX:-c++}\" cc c++ gcc g++ clang clang++; do \
    LC_ALL=C sh -c \"$compiler --version; $compiler -dumpmachine\" || true; \
    done 2>/dev/null | sha256sum | cut -c-64)\"\n";

const GRADLE: &str =
    "// Requires org.gradle.caching=true in ~/.gradle/gradle.properties, or --build-cache.
gradle.settingsEvaluated { settings ->
    settings.buildCache.remote(HttpBuildCache) {
        url = 'http://{address}/gradle/'
        credentials.username = 'steading'
        credentials.password = '{token}'
        push = true
    }
}
";

const BAZEL: &str = "build --remote_cache=grpc://{address}
build --remote_instance_name={token}
build --remote_local_fallback
";

const BUILDSTREAM: &str = "artifacts:
  servers:
  - url: http://{address}
    instance-name: \"{token}\"
    push: true
";

/// The build tools that have been tested with the cache proxy.
pub const TOOLS: [Tool; 11] = [
    Tool::by_file("bazel", ("~/.bazelrc", BAZEL), &["MODULE.bazel", "WORKSPACE", ".bazelrc"]),
    Tool {
        name: "buildgrid",
        marker_files: &[],
        override_variables: &[],
        variables: &[
            ("BUILDGRID_CAS_REMOTE", "http://{address}"),
            ("BUILDGRID_CAS_INSTANCE_NAME", "{token}"),
        ],
        file: None,
    },
    Tool::by_file("buildstream", ("~/.config/buildstream.conf", BUILDSTREAM), &[]),
    Tool {
        name: "ccache",
        marker_files: &[],
        override_variables: &[
            "CCACHE_REMOTE_STORAGE",
            "CCACHE_SECONDARY_STORAGE",
            "CCACHE_CONFIGPATH",
        ],
        variables: &[("CCACHE_REMOTE_STORAGE", "http://{address}/ccache|bearer-token={token}")],
        file: None,
    },
    Tool::by_file(
        "gradle",
        ("~/.gradle/init.d/steading.gradle", GRADLE),
        &["settings.gradle", "settings.gradle.kts"],
    ),
    Tool {
        name: "moon",
        marker_files: &[".moon"],
        override_variables: &[],
        variables: &[
            ("MOON_REMOTE_HOST", "grpc://{address}"),
            ("MOON_REMOTE_CACHE_INSTANCE_NAME", "{token}"),
        ],
        file: None,
    },
    Tool {
        name: "nx",
        marker_files: &["nx.json"],
        override_variables: &["NX_SELF_HOSTED_", "NX_CLOUD_", "NX_KEY", "NX_POWERPACK_"],
        variables: &[
            ("NX_SELF_HOSTED_REMOTE_CACHE_SERVER", "http://{address}"),
            ("NX_SELF_HOSTED_REMOTE_CACHE_ACCESS_TOKEN", "{token}"),
        ],
        file: None,
    },
    Tool {
        name: "pants",
        marker_files: &["pants.toml"],
        override_variables: &[],
        variables: &[
            ("PANTS_REMOTE_STORE_ADDRESS", "grpc://{address}"),
            ("PANTS_REMOTE_INSTANCE_NAME", "{token}"),
            ("PANTS_REMOTE_CACHE_READ", "true"),
            ("PANTS_REMOTE_CACHE_WRITE", "true"),
        ],
        file: None,
    },
    Tool {
        name: "recc",
        marker_files: &[],
        override_variables: &[],
        variables: &[
            ("RECC_SERVER", "http://{address}"),
            ("RECC_INSTANCE", "{token}"),
            ("RECC_CACHE_ONLY", "1"),
            ("RECC_CACHE_UPLOAD_LOCAL_BUILD", "1"),
            ("RECC_CACHE_UPLOAD_FAILED_BUILD", "false"),
            ("RECC_FALLBACK_TO_LOCAL", "1"),
            // Without this setting, a change to a header outside the project would still hit the
            // stale object file.
            ("RECC_DEPS_GLOBAL_PATHS", "1"),
        ],
        file: None,
    },
    Tool {
        name: "sccache",
        marker_files: &[],
        override_variables: &[
            "SCCACHE_AZURE_",
            "SCCACHE_BUCKET",
            "SCCACHE_CONF",
            "SCCACHE_COS_",
            "SCCACHE_DIR",
            "SCCACHE_GCS_",
            "SCCACHE_GHA_",
            "SCCACHE_MEMCACHED",
            "SCCACHE_MEMCACHED_",
            "SCCACHE_MULTILEVEL_",
            "SCCACHE_OSS_",
            "SCCACHE_REDIS",
            "SCCACHE_REDIS_",
            "SCCACHE_WEBDAV_ENDPOINT",
            "SCCACHE_WEBDAV_PASSWORD",
            "SCCACHE_WEBDAV_TOKEN",
            "SCCACHE_WEBDAV_USERNAME",
        ],
        variables: &[
            ("SCCACHE_WEBDAV_ENDPOINT", "http://{address}/sccache"),
            ("SCCACHE_WEBDAV_TOKEN", "{token}"),
        ],
        file: None,
    },
    Tool {
        name: "turbo",
        marker_files: &["turbo.json", "turbo.jsonc"],
        override_variables: &[
            "TURBO_API",
            "TURBO_TOKEN",
            "TURBO_TEAM",
            "TURBO_TEAMID",
            "VERCEL_ARTIFACTS_",
        ],
        variables: &[
            ("TURBO_API", "http://{address}"),
            ("TURBO_TOKEN", "{token}"),
            ("TURBO_TEAM", "steading"),
        ],
        file: None,
    },
];

impl Tool {
    const fn by_file(
        name: &'static str,
        file: (&'static str, &'static str),
        signs: &'static [&'static str],
    ) -> Self {
        Self {
            name,
            marker_files: signs,
            override_variables: &[],
            variables: &[],
            file: Some(file),
        }
    }

    /// Whether the environment variable `name` points this tool at a different cache.
    pub fn is_overridden_by(&self, name: &str) -> bool {
        self.override_variables
            .iter()
            .any(|it| name == *it || it.ends_with('_') && name.starts_with(it))
    }

    /// Returns the environment variables that point this tool at the proxy. The list is empty for a
    /// tool that needs a configuration file.
    pub fn variables(&self, address: SocketAddr, token: &str) -> Vec<(String, String)> {
        let all = self.variables.iter();
        all.map(|(name, value)| ((*name).to_owned(), fill(value, address, token))).collect()
    }

    /// Describes where the tool's configuration belongs: a file path, or the environment.
    pub fn config_location(&self) -> &'static str {
        self.file.map_or("the tool's environment", |(file, _)| file)
    }

    /// Returns the tool's configuration, as shell commands or as lines for its configuration file.
    /// `token` must not contain `'`.
    pub fn config_text(&self, address: SocketAddr, token: &str) -> String {
        let exports = self.variables(address, token).into_iter();
        let exports = exports.map(|(name, value)| format!("export {name}='{value}'\n"));
        // Add the cache proxy's address to `no_proxy`. The HTTP-based tools would otherwise send
        // their loopback requests through the user's `http_proxy`.
        let direct =
            ["no_proxy", "NO_PROXY"].into_iter().filter(|_| !self.override_variables.is_empty());
        let direct = direct.map(|name| {
            format!(
                "export {name}=\"{},${{{name}:-${{no_proxy:-${{NO_PROXY:-localhost}}}}}}\"\n",
                address.ip()
            )
        });
        exports
            .chain(direct)
            .chain((self.name == "recc").then(|| RECC_COMPILER.to_owned()))
            .chain(self.file.map(|(_, lines)| fill(lines, address, token)))
            .collect()
    }
}

fn fill(text: &str, address: SocketAddr, token: &str) -> String {
    text.replace("{address}", &address.to_string()).replace("{token}", token)
}
