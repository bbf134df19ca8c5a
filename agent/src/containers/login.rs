//! As whom a registry is asked for an image.

use docker_credential::{DockerCredential, get_credential};
use steading_base::blocking;

/// What `docker login` calls the registry of images that name none.
const HUB: &str = "https://index.docker.io/v1/";

/// Name and password that `docker login` left on this machine.
pub(crate) async fn known(image: &str) -> Option<(String, String)> {
    let server = server_of(image).to_owned();
    // It may ask another program.
    match blocking(move || get_credential(&server)).await {
        Ok(Ok(DockerCredential::UsernamePassword(name, password))) => Some((name, password)),
        _ => None,
    }
}

/// The registry of an image, as `docker login` calls it.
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
    fn an_image_tells_its_registry() {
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
