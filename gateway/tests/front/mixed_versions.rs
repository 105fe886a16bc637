//! The gateway's own reads while only some apiservers serve a resource.

use http::StatusCode;
use sluice_kube::{Client, Limits, Path, Request};

use crate::fake::{Fake, Options, answer, script};
use crate::rig::Rig;

type Reply = (StatusCode, &'static str);

const UNSERVED: Reply = (StatusCode::NOT_FOUND, r#"{"kind":"Status","details":{}}"#);
const UNKNOWN_PATH: Reply = (StatusCode::NOT_FOUND, "404 page not found");
const MISSING: Reply = (
    StatusCode::NOT_FOUND,
    r#"{"kind":"Status","details":{"name":"a"}}"#,
);
const READS: usize = 20;

async fn start(replies: &[Reply]) -> (Rig, Vec<Fake>) {
    let mut servers = Vec::new();
    for &(status, body) in replies {
        let reply = script(move |exchange| answer(exchange, status, body));
        servers.push(Fake::start(Options::default(), reply).await);
    }
    let rig = Rig::of(servers.iter().map(Fake::url)).await;
    rig.probed().await;
    (rig, servers)
}

async fn assert_reads_return(rig: &Rig, expected: u16) {
    for _ in 0..READS {
        let request = Request::get(Path::fixed("/apis/resource.k8s.io/v1/resourceclaims"));
        let response = Client::new(&*rig.cluster, Limits::SMALL)
            .send(request)
            .await;
        assert_eq!(response.unwrap().status, expected);
    }
}

#[tokio::test]
async fn a_read_finds_the_only_apiserver_that_serves_its_resource() {
    let served = (StatusCode::OK, "{}");
    let (rig, _servers) = start(&[UNSERVED, UNKNOWN_PATH, UNSERVED, UNSERVED, served]).await;
    assert_reads_return(&rig, 200).await;
}

#[tokio::test]
async fn a_failing_apiserver_does_not_confirm_a_404() {
    let (rig, _servers) = start(&[UNSERVED, (StatusCode::SERVICE_UNAVAILABLE, "{}")]).await;
    assert_reads_return(&rig, 503).await;
}

#[tokio::test]
async fn a_404_stands_if_all_running_apiservers_return_it() {
    let (rig, mut servers) = start(&[UNSERVED, UNKNOWN_PATH, UNSERVED]).await;
    let stopped = servers.pop().unwrap().kill();
    crate::rig::until(|| std::net::TcpStream::connect(stopped).is_err()).await;
    assert_reads_return(&rig, 404).await;
    assert!(servers.iter().all(|server| server.requests() == READS));
}

#[tokio::test]
async fn a_missing_object_costs_one_read() {
    let (rig, servers) = start(&[MISSING, MISSING]).await;
    assert_reads_return(&rig, 404).await;
    assert_eq!(servers.iter().map(Fake::requests).sum::<usize>(), READS);
}
