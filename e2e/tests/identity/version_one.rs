//! Client certificates of X.509 version 1, which a kube-apiserver takes (`faults/spoilers.rs` asks one).

use rcgen::date_time_ymd;
use sluice_e2e::pki::{Authority, Leaf};
use sluice_e2e::site::Site;

use crate::stage::{PODS, Stage, whom};

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_of_version_one_is_judged_as_any_other() {
    let site = Site::make();
    site.write("users.crl", &site.users.revoke(&[7]));
    let stage = Stage::open(
        site,
        "clients: { clientCAFile: ../users.crt, crlFile: ../users.crl }",
    )
    .await;
    let (site, users) = (&stage.site, &stage.site.users);
    let good = users.issue_version_one("jane", |_| ());
    let (_, told) = stage.ask(&site.client(Some(&good)), &[]).await;
    assert_eq!(
        whom(told.as_ref()),
        ("jane", vec!["system:masters", "system:authenticated"])
    );
    let elsewhere = tempfile::tempdir().unwrap();
    for bad in [
        users.issue_version_one("over", |it| it.not_after = date_time_ymd(2020, 1, 1)),
        users.issue_version_one("early", |it| it.not_before = date_time_ymd(3000, 1, 1)),
        users.issue_version_one("revoked", |it| it.serial_number = Some(7.into())),
        users.issue_version_one("extended", |it| it.is_ca = rcgen::IsCa::ExplicitNoCa),
        site.own.issue_version_one("foreign", |_| ()),
        Authority::new(elsewhere.path(), "users").issue_version_one("forged", |_| ()),
    ] {
        let (answer, _) = stage.ask(&site.client(Some(&bad)), &[]).await;
        assert_eq!(answer.status, 401, "{bad:?}");
    }
    let stolen = Leaf {
        key: site.admin.key.clone(),
        ..good
    };
    assert!(
        site.client(Some(&stolen))
            .once("GET", PODS, "")
            .await
            .is_err()
    );
}
