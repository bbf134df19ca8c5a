//! Looks up the registry credentials that `docker login` stored on this machine.

use docker_credential::{DockerCredential, get_credential};
use steading_base::blocking;

/// The key under which `docker login` stores credentials for Docker Hub, the default registry.
const HUB: &str = "https://index.docker.io/v1/";

/// Returns the stored user name and password for the registry of `image`.
pub(crate) async fn known(image: &str) -> Option<(String, String)> {
    let server = server_of(image).to_owned();
    // The lookup may run a credential helper, which blocks.
    match blocking(move || get_credential(&server)).await {
        Ok(Ok(DockerCredential::UsernamePassword(name, password))) => Some((name, password)),
        _ => None,
    }
}

/// Returns the key under which `docker login` stores credentials for the registry of `image`.
fn server_of(image: &str) -> &str {
    match image.split_once('/') {
        Some(("docker.io", _)) => HUB,
        Some((first, _)) if first.contains(['.', ':']) || first == "localhost" => first,
        _ => HUB,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_is_derived_from_the_image_name() {
        for (image, want) in [
            ("alpine:3", HUB),
            ("me/it", HUB),
            ("docker.io/me/it", HUB),
            ("ghcr.io/me/it:1", "ghcr.io"),
            ("localhost:5000/it", "localhost:5000"),
        ] {
            assert_eq!(server_of(image), want, "{image}");
        }
    }
}
