//! Lists an engine's containers and networks.
//!
//! Containers are listed without bollard, which rejects the whole list if one container has an
//! unknown state. Podman has more states than Docker.

use std::collections::HashMap;
use std::path::Path;

use bollard::Docker;
use bollard::errors::Error;
use bollard::models::Network;
use bollard::query_parameters::ListNetworksOptionsBuilder;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::client::{STREAM_BYTES_MAX, get};

/// An entry in the engine's list of containers.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ListedContainer {
    pub(crate) id: String,
    pub(crate) labels: Option<HashMap<String, String>>,
}

/// Lists the containers that match `filters`, in any state.
pub(crate) async fn list(
    socket: &Path,
    filters: &Value,
    bytes_max: usize,
) -> Result<Vec<ListedContainer>, Error> {
    let filters = filters.to_string();
    let filters = utf8_percent_encode(&filters, NON_ALPHANUMERIC);
    let path = format!("/containers/json?all=true&filters={filters}");
    Ok(serde_json::from_slice(&get(socket, &path, bytes_max).await?)?)
}

/// Lists the containers in the machine's engine that have `label`.
pub(crate) async fn labelled(socket: &Path, label: &str) -> Result<Vec<ListedContainer>, Error> {
    list(socket, &json!({ "label": [label] }), STREAM_BYTES_MAX).await
}

/// Lists the networks that have `label`.
pub(crate) async fn networks(engine: &Docker, label: &str) -> Result<Vec<Network>, Error> {
    let filters = HashMap::from([("label", vec![label])]);
    engine
        .list_networks(Some(ListNetworksOptionsBuilder::default().filters(&filters).build()))
        .await
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixListener;

    use super::*;

    /// A response from Podman 5.4.2. Docker has no `stopped` state.
    const ANSWER: &str = r#"[{"Id":"a1","Names":["/a"],"Labels":{"job":"7"},"State":"stopped"}]"#;

    #[tokio::test]
    async fn a_container_that_has_just_ended_is_in_the_list() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("engine");
        let listener = UnixListener::bind(&socket).unwrap();
        let engine = async {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut request = [0; 4096];
            let length = client.read(&mut request).await.unwrap();
            let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", ANSWER.len());
            client.write_all((head + ANSWER).as_bytes()).await.unwrap();
            String::from_utf8_lossy(&request[..length]).into_owned()
        };
        let (listed, asked) = tokio::join!(labelled(&socket, "job"), engine);
        let listed = listed.unwrap();
        assert_eq!((listed.len(), listed[0].id.as_str()), (1, "a1"));
        assert!(asked.contains("filters=%7B%22label%22%3A%5B%22job%22%5D%7D"), "{asked}");
    }
}
