//! Client for OCI registries (distribution spec 1.1). It checks whether an image exists and
//! attaches provenance to the image.
//!
//! Provenance is attached in two formats: a Sigstore bundle that refers to the image, for cosign 3,
//! and the tag `sha256-….att`, for cosign 2. If the registry lacks the referrers API, referrers are
//! listed under the fallback tag `sha256-…`.

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use steading_proto::forge::{ForgeResponse, Method, Url, request, send, send_json};

use super::{items, text};
use crate::containers::login_for;

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const DOCKER_MANIFEST_TYPES: &str = "application/vnd.docker.distribution.manifest.v2+json, application/vnd.docker.distribution.manifest.list.v2+json";
const BUNDLE: &str = "application/vnd.dev.sigstore.bundle.v0.3+json";
const PROVENANCE: &str = "https://slsa.dev/provenance/v1";

/// Annotation that identifies an attachment by its signing key and statement. Duplicates are
/// detected by this value, because signatures differ on every signing.
const ATTACHMENT_ID: &str = "dev.steading.attached";

struct Repository {
    /// Base URL of the repository: `…/v2/NAME/`.
    url: Url,
    login: Option<(String, String)>,
    /// The `Authorization` header from the most recent authentication.
    authorization: Option<String>,
}

/// Runs a registry subcommand. `has IMAGE` prints `yes` or `no`. `attach IMAGE ENVELOPE [SBOM…]`
/// attaches the given files to the image.
pub(super) async fn main(words: &[&str]) -> anyhow::Result<String> {
    let read = |path: &&str| std::fs::read(path).with_context(|| format!("cannot read `{path}`"));
    match words {
        ["has", image] => {
            let (mut repository, digest) = Repository::of(image).await?;
            Ok(if repository.manifest(digest).await?.is_some() { "yes" } else { "no" }.to_owned())
        }
        ["attach", image, envelope, sboms @ ..] => {
            attach(image, &read(envelope)?, &sboms.iter().map(read).collect::<Result<Vec<_>, _>>()?)
                .await
                .map(|()| String::new())
        }
        _ => bail!("expected `has IMAGE` or `attach IMAGE ENVELOPE [SBOM…]`"),
    }
}

/// Attaches a DSSE envelope and SBOMs to the image `REPOSITORY@sha256:…`, using the credentials
/// stored by `docker login`. Existing attachments are not uploaded again.
///
/// # Errors
///
/// Fails if the image does not exist or the registry rejects a request.
pub async fn attach(image: &str, envelope: &[u8], sboms: &[Vec<u8>]) -> anyhow::Result<()> {
    let (mut repository, digest) = Repository::of(image).await?;
    let bytes = repository
        .manifest(digest)
        .await?
        .with_context(|| format!("image `{image}` not found in the registry"))?;
    let of_image: Value =
        serde_json::from_slice(&bytes).context("the image manifest is not valid JSON")?;
    let kind = of_image["mediaType"].as_str().unwrap_or(if of_image["manifests"].is_array() {
        INDEX
    } else {
        MANIFEST
    });
    let (subject, envelope) = (
        descriptor(kind, &bytes),
        serde_json::from_slice::<Value>(envelope).context("the DSSE envelope is not valid JSON")?,
    );
    let key = text(&envelope["signatures"][0]["keyid"]);
    let mark = digest_of(format!("{key} {}", text(&envelope["payload"])).as_bytes());
    let hint = BASE64_STANDARD.encode(hex::decode(key).unwrap_or_default());
    // cosign 3.0.4 skips a signature whose `keyid` differs from cosign's own name for the key.
    let mut nameless = envelope.clone();
    nameless["signatures"] = json!([{"sig": envelope["signatures"][0]["sig"]}]);
    let bundle = json!({"mediaType": BUNDLE, "verificationMaterial": {"publicKey": {"hint": hint}}, "dsseEnvelope": nameless});
    let annotations = json!({"dev.sigstore.bundle.content": "dsse-envelope", "dev.sigstore.bundle.predicateType": PROVENANCE, ATTACHMENT_ID: mark});
    repository.put_referrer(&subject, (BUNDLE, bundle.to_string().as_bytes()), annotations).await?;
    for sbom in sboms {
        let read: Value = serde_json::from_slice(sbom).unwrap_or_default();
        let kind = match () {
            () if read["spdxVersion"].is_string() => "application/spdx+json",
            () if read["bomFormat"] == "CycloneDX" => "application/vnd.cyclonedx+json",
            () => "application/octet-stream",
        };
        repository
            .put_referrer(&subject, (kind, sbom), json!({ATTACHMENT_ID: digest_of(sbom)}))
            .await?;
    }
    let tag = format!("{}.att", digest.replace(':', "-"));
    let mut layers = repository.manifest_array(&tag, "layers").await?;
    if layers.iter().any(|it| it["annotations"][ATTACHMENT_ID] == mark) {
        return Ok(());
    }
    let mut layer = repository
        .put_blob("application/vnd.dsse.envelope.v1+json", envelope.to_string().as_bytes())
        .await?;
    layer["annotations"] = json!({"dev.cosignproject.cosign/signature": "", "predicateType": PROVENANCE, ATTACHMENT_ID: mark});
    layers.push(layer);
    let config = json!({"architecture": "", "os": "", "config": {}, "rootfs": {"type": "layers", "diff_ids": Vec::from_iter(layers.iter().map(|it| &it["digest"]))}});
    let config = repository
        .put_blob("application/vnd.oci.image.config.v1+json", config.to_string().as_bytes())
        .await?;
    repository
        .put_manifest(
            Some(&tag),
            &json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": layers}),
        )
        .await
        .map(drop)
}

impl Repository {
    async fn of(image: &str) -> anyhow::Result<(Self, &str)> {
        let (name, digest) =
            image.split_once('@').filter(|it| it.1.starts_with("sha256:")).with_context(|| {
                format!("image `{image}` has no digest; expected `REPOSITORY@sha256:…`")
            })?;
        let (host, path) = name
            .split_once('/')
            .filter(|it| it.0.contains(['.', ':']) || it.0 == "localhost")
            .unwrap_or(("docker.io", name));
        let mut url: Url = match host {
            "docker.io" => format!(
                "https://registry-1.docker.io/v2/{}{path}/",
                if path.contains('/') { "" } else { "library/" }
            ),
            _ => format!("https://{host}/v2/{path}/"),
        }
        .parse()?;
        // Like Docker, use plain HTTP for a registry on a loopback address.
        if url.host_str().is_some_and(|it| {
            it == "localhost"
                || it
                    .trim_matches(['[', ']'])
                    .parse()
                    .is_ok_and(|it: std::net::IpAddr| it.is_loopback())
        }) {
            url = format!("http://{host}/v2/{path}/").parse()?;
        }
        Ok((Self { url, login: login_for(image).await, authorization: None }, digest))
    }

    /// Uploads `file` as an artifact that refers to `subject`, unless an artifact with the same
    /// `ATTACHMENT_ID` annotation exists.
    async fn put_referrer(
        &mut self,
        subject: &Value,
        (kind, file): (&str, &[u8]),
        annotations: Value,
    ) -> anyhow::Result<()> {
        let (digest, tag) = (text(&subject["digest"]), text(&subject["digest"]).replace(':', "-"));
        let known = self.call(Method::GET, &format!("referrers/{digest}"), None).await?;
        let supports_referrers = known.status == 200;
        let mut all = match supports_referrers {
            true => items(
                &serde_json::from_slice::<Value>(&known.body).unwrap_or_default()["manifests"],
            )
            .to_vec(),
            false => self.manifest_array(&tag, "manifests").await?,
        };
        if all.iter().any(|it| it["annotations"][ATTACHMENT_ID] == annotations[ATTACHMENT_ID]) {
            return Ok(());
        }
        let (config, layer) = (
            self.put_blob("application/vnd.oci.empty.v1+json", b"{}").await?,
            self.put_blob(kind, file).await?,
        );
        let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "artifactType": kind, "config": config, "layers": [layer], "subject": subject, "annotations": annotations});
        let mut own = self.put_manifest(None, &manifest).await?;
        if !supports_referrers {
            (own["artifactType"], own["annotations"]) = (kind.into(), annotations);
            all.push(own);
            self.put_manifest(
                Some(&tag),
                &json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": all}),
            )
            .await?;
        }
        Ok(())
    }

    /// Returns the array field `list` of the manifest with this tag, or an empty list if the tag
    /// does not exist.
    async fn manifest_array(&mut self, tag: &str, list: &str) -> anyhow::Result<Vec<Value>> {
        let Some(bytes) = self.manifest(tag).await? else { return Ok(Vec::new()) };
        Ok(items(
            &serde_json::from_slice::<Value>(&bytes)
                .with_context(|| format!("the manifest for tag `{tag}` is not valid JSON"))?[list],
        )
        .to_vec())
    }

    async fn manifest(&mut self, reference: &str) -> anyhow::Result<Option<Vec<u8>>> {
        let answer = self.call(Method::GET, &format!("manifests/{reference}"), None).await?;
        let bytes = (answer.status != 404)
            .then(|| answer.error_for_status())
            .transpose()?
            .map(|it| it.body);
        ensure!(
            bytes
                .as_ref()
                .is_none_or(|it| !reference.starts_with("sha256:") || digest_of(it) == reference),
            "the manifest that the registry returned does not match the digest `{reference}`"
        );
        Ok(bytes)
    }

    async fn put_manifest(&mut self, tag: Option<&str>, manifest: &Value) -> anyhow::Result<Value> {
        let (kind, bytes) = (text(&manifest["mediaType"]), manifest.to_string().into_bytes());
        let own = descriptor(kind, &bytes);
        self.call(
            Method::PUT,
            &format!("manifests/{}", tag.unwrap_or(text(&own["digest"]))),
            Some((kind, &bytes)),
        )
        .await?
        .error_for_status()?;
        Ok(own)
    }

    async fn put_blob(&mut self, kind: &str, bytes: &[u8]) -> anyhow::Result<Value> {
        let (own, body) =
            (descriptor(kind, bytes), |bytes| Some(("application/octet-stream", bytes)));
        let begun =
            self.call(Method::POST, "blobs/uploads/", body(&[][..])).await?.error_for_status()?;
        let mut to = self.url.join("blobs/uploads/")?.join(begun.header("location"))?;
        to.query_pairs_mut().append_pair("digest", text(&own["digest"]));
        self.call(Method::PUT, to.as_str(), body(bytes)).await?.error_for_status()?;
        Ok(own)
    }

    /// Sends a request, and authenticates and retries once on a 401 response. Credentials are sent
    /// only to the registry and to the token endpoint that the registry names.
    async fn call(
        &mut self,
        method: Method,
        below: &str,
        body: Option<(&str, &[u8])>,
    ) -> anyhow::Result<ForgeResponse> {
        let url = self.url.join(below)?;
        let is_own = url.origin() == self.url.origin();
        let made = |authorization: Option<&String>| {
            let call = request(method.clone(), url.as_str())?
                .header("accept", format!("{MANIFEST}, {INDEX}, {DOCKER_MANIFEST_TYPES}"));
            let call = authorization
                .filter(|_| is_own)
                .into_iter()
                .fold(call, |call, it| call.header("authorization", it));
            anyhow::Ok(body.into_iter().fold(call, |call, (kind, bytes)| {
                call.header("content-type", kind)
                    .header("content-length", bytes.len())
                    .body(bytes.to_vec())
            }))
        };
        let answer = send(made(self.authorization.as_ref())?).await?;
        if answer.status != 401 || !is_own {
            return Ok(answer);
        }
        self.authorization = self.sign_in(answer.header("www-authenticate")).await?;
        Ok(send(made(self.authorization.as_ref())?).await?)
    }

    /// Returns the `Authorization` header for a challenge of the form `Basic realm="…"` or
    /// `Bearer realm="…",service="…",scope="…"`.
    async fn sign_in(&self, challenge: &str) -> anyhow::Result<Option<String>> {
        let basic = self.login.as_ref().map(|(name, password)| {
            format!("Basic {}", BASE64_STANDARD.encode(format!("{name}:{password}")))
        });
        if !challenge.to_ascii_lowercase().starts_with("bearer ") {
            return Ok(basic);
        }
        let parameter = |name: &str| {
            challenge.split_once(&format!("{name}=\"")).and_then(|it| it.1.split('"').next())
        };
        let mut realm: Url = parameter("realm")
            .context("the registry's authentication challenge has no `realm`")?
            .parse()?;
        ensure!(
            realm.scheme() == "https" || self.url.scheme() == "http",
            "refusing to log in: the registry's token endpoint does not use TLS"
        );
        realm.query_pairs_mut().extend_pairs(
            ["service", "scope"].into_iter().filter_map(|name| Some((name, parameter(name)?))),
        );
        let call = basic.into_iter().fold(request(Method::GET, realm.as_str())?, |call, it| {
            call.header("authorization", it)
        });
        let given: Value = send_json(call)
            .await
            .context("cannot get a registry token (run `docker login` first)")?;
        Ok(given["token"]
            .as_str()
            .or(given["access_token"].as_str())
            .map(|it| format!("Bearer {it}")))
    }
}

fn descriptor(kind: &str, bytes: &[u8]) -> Value {
    json!({"mediaType": kind, "digest": digest_of(bytes), "size": bytes.len()})
}

fn digest_of(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}
