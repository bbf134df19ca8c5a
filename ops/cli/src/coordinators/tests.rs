//! Tests for endpoint order, connect timeouts and failover between coordinators.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixListener;

use super::*;

#[tokio::test]
async fn the_endpoint_behind_the_broken_one_is_tried_first() {
    let farm = Three::listen();
    let route = farm.route();
    let first = route.connect().await.unwrap();
    assert_eq!(farm.connected(&route), "0");
    drop(first);
    let of_uploads = route.state.lock().leave.clone();
    route.connect().await.unwrap();
    assert_eq!(farm.connected(&route), "1");
    assert!(of_uploads.is_cancelled());
    let farm = farm.without(2).await;
    route.connect().await.unwrap();
    assert_eq!(farm.connected(&route), "0");
}

#[tokio::test(start_paused = true)]
async fn where_none_answers_in_time_the_next_try_has_longer() {
    let dir = tempfile::tempdir().unwrap();
    let _silent = UnixListener::bind(dir.path().join("silent")).unwrap();
    for (names, wanted) in [(&["silent"][..], [2, 4, 8, 8]), (&["gone", "silent"], [2; 4])] {
        let endpoints = names.iter().map(|it| Endpoint::Unix(dir.path().join(it))).collect();
        let route = Route { endpoints, ..Route::default() };
        for seconds in wanted {
            let began = tokio::time::Instant::now();
            assert!(route.connect().await.is_err());
            assert_eq!(began.elapsed().as_secs(), seconds, "{names:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_upload_outlasts_a_second_break_and_a_farm_that_is_away_is_given_up() {
    for (each, breaks, ends_well) in [(30, 3, true), (1, 30, false)] {
        let tries = &std::cell::Cell::new(0);
        let upload = || async move {
            tokio::time::sleep(Duration::from_secs(each)).await;
            match tries.replace(tries.get() + 1) < breaks {
                true => Err(BlobsError::Remote(Box::new(Status::from_error("it broke".into())))),
                false => Ok(()),
            }
        };
        assert_eq!(with_blobs(FIRST_ANSWER_MAX, upload).await.is_ok(), ends_well);
    }
}

#[tokio::test]
async fn an_endpoint_that_says_nothing_holds_nobody_up() {
    let farm = Three::listen();
    let bind = |name| UnixListener::bind(farm.dir.path().join(name)).unwrap();
    let (silent, second) = (bind("silent"), bind("9"));
    let mut route = farm.route();
    route.endpoints = ["silent", "9"].map(|name| farm.named(name)).to_vec();
    let begun = std::time::Instant::now();
    let serve = async {
        let (first, _) = silent.accept().await.unwrap();
        let (mut stream, _) = second.accept().await.unwrap();
        let mut byte = [0];
        let waits = first.try_read(&mut byte).map_err(|error| error.kind());
        let soon = begun.elapsed() < ATTEMPT_MAX;
        stream.write_all(b"!").await.unwrap();
        (waits, soon)
    };
    let (connected, (waits, soon)) = tokio::join!(route.connect(), serve);
    connected.unwrap();
    assert_eq!(farm.connected(&route), "9");
    let kept = waits == Err(io::ErrorKind::WouldBlock);
    assert!(kept || !soon, "the first one was given up before: {waits:?}");
}

#[tokio::test]
async fn who_asks_a_silent_port_in_plain_text_hears_of_https() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let plain = format!("http://{}", silent.local_addr().unwrap());
    let (.., opened) = attempt(plain.parse().unwrap(), 0, None, ATTEMPT_MAX).await;
    let error = opened.err().unwrap().to_string();
    assert!(error.contains("https://"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn where_none_answers_all_are_named_and_each_cause_once() {
    let dir = tempfile::tempdir().unwrap();
    let _silent = UnixListener::bind(dir.path().join("silent")).unwrap();
    let [a, silent, b] = ["a", "silent", "b"].map(|it| Endpoint::Unix(dir.path().join(it)));
    let want =
        format!("`{a}`, `{b}`: No such file or directory (os error 2); `{silent}`: timed out");
    let route = Route { endpoints: vec![a, silent, b], ..Route::default() };
    assert_eq!(route.connect().await.err().unwrap().to_string(), want);
}

#[tokio::test]
async fn a_replica_of_no_use_is_left_once() {
    let farm = Three::listen();
    let route = farm.route();
    let mut stream = route.connect().await.unwrap();
    route.leave(0, None);
    assert!(!route.state.lock().leave.is_cancelled(), "an earlier connection was meant");
    route.leave(1, None);
    assert!(!route.state.lock().leave.is_cancelled(), "once is not for ever");
    route.leave(1, Some(&farm.endpoint(2).to_string()));
    assert_eq!(stream.read_u8().await.ok(), None, "it is left, whatever was said");
    let error = stream.read_u8().await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
    let _stream = route.connect().await.unwrap();
    assert_eq!(farm.connected(&route), "2", "the hint is followed");
    route.leave(1, None);
    assert!(!route.state.lock().leave.is_cancelled(), "somebody else left before");
}

#[tokio::test]
async fn who_runs_for_long_goes_on_with_coordinators_that_came_later() {
    let farm = Three::listen().without(0).await;
    let coordinators = Coordinators::new(vec![farm.endpoint(0)], None);
    coordinators.learn(&["http://127.0.0.1:1".to_owned(), farm.endpoint(2).to_string()]);
    coordinators.learn(&[]);
    assert_eq!(coordinators.route.all(), [0, 2].map(|it| farm.endpoint(it)));
    coordinators.route.connect().await.unwrap();
    assert_eq!(farm.connected(&coordinators.route), "2");
}

#[tokio::test]
async fn a_hint_does_not_lead_into_the_open() {
    let farm = Three::listen();
    let route = farm.route();
    let _stream = route.connect().await.unwrap();
    route.leave(1, Some("http://127.0.0.1:1"));
    route.leave(1, Some("http://127.0.0.1:1"));
    assert!(route.state.lock().leave.is_cancelled());
    assert_eq!(route.state.lock().hint, None);
}

/// Accepts connections and sends one byte on each.
fn greet(listener: UnixListener) -> JoinSet<()> {
    let mut serving = JoinSet::new();
    serving.spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            stream.write_all(b"!").await.unwrap();
            open.push(stream);
        }
    });
    serving
}

/// Three fake coordinators on Unix sockets. Each sends one byte to every client.
struct Three {
    dir: tempfile::TempDir,
    serving: Vec<JoinSet<()>>,
}

impl Three {
    fn listen() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let bind = |number| UnixListener::bind(dir.path().join(format!("{number}"))).unwrap();
        let serving = (0..3).map(|number| greet(bind(number))).collect();
        Self { dir, serving }
    }

    async fn without(mut self, number: usize) -> Self {
        self.serving[number].shutdown().await;
        self
    }

    fn endpoint(&self, number: usize) -> Endpoint {
        self.named(&number.to_string())
    }

    fn named(&self, name: &str) -> Endpoint {
        Endpoint::Unix(self.dir.path().join(name))
    }

    fn route(&self) -> Route {
        let endpoints = (0..3).map(|number| self.endpoint(number)).collect();
        Route { endpoints, ..Route::default() }
    }

    fn connected(&self, route: &Route) -> String {
        match route.state.lock().current.clone() {
            Some(Endpoint::Unix(path)) => path.file_name().unwrap().to_str().unwrap().to_owned(),
            other => panic!("{other:?}"),
        }
    }
}
