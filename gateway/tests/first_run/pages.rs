//! The pages whose commands start from `make run`.

use sluice_testkit::ports;
use sluice_testkit::readme::{Reader, follow, unreachable_proxy, until_jane_gets};

use crate::binary;

#[tokio::test]
async fn every_command_of_the_readme_does_what_it_says() {
    let home = tempfile::Builder::new().prefix("it's a, [b] #c").tempdir();
    follow(binary(), home.unwrap().path()).await;
}

#[tokio::test]
async fn the_admin_api_page_trips_lists_ramps_and_resets() {
    let dir = tempfile::tempdir().unwrap();
    let mut reader = Reader::new(binary(), dir.path(), "docs/admin-api.md");
    reader.exports = unreachable_proxy();
    let [api, etcd, admin] = [(); 3].map(|()| ports::free().to_string());
    let sluice = "target/debug/sluice";
    let run =
        format!("{sluice} run --dev --api-port {api} --etcd-port {etcd} --admin-port {admin}");
    let _gateway = reader.start("gateway", &run);
    reader
        .until_shown("cat gateway.log", "the data stays")
        .await;
    let traffic = reader.start("traffic", &format!("{sluice} traffic"));
    reader.until_shown(&format!("{sluice} top"), "jane").await;

    let function = reader.next("admin()").replace("9443", &admin);
    assert!(reader.output(&function).contains("generation"));
    reader.exports = format!(
        "{}{} >/dev/null\n",
        unreachable_proxy(),
        function.trim_end()
    );
    let blocks = ["/trip", "Success", "/breakers", "/ramp", "/reset"];
    let [trip, response, list, ramp, reset] = blocks.map(|words| reader.next(words));
    assert_eq!(reader.blocks, [""; 0], "the test does not run these");
    let json = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
    assert_eq!(json(&reader.output(&trip)), json(&response));
    until_jane_gets(&traffic, &[429]).await;
    assert!(reader.output(&list).contains(r#""phase":"open""#));
    reader.output(&ramp);
    assert!(reader.output(&list).contains(r#""phase":"ramp""#));
    reader.output(&reset);
    until_jane_gets(&traffic, &[200]).await;

    assert!(reader.output(&reset).contains("NotFound"));
    let audited = "sed -n /breaker.reset/p .sluice/audit.log";
    reader.until_shown(audited, r#""code":404"#).await;
}
