//! What other roles can do with the journal on a PostgreSQL server that grants them every new table.

use sluice_e2e::postgres::Postgres;
use sluice_e2e::robust::replicas::{Engine, LIMIT, Replica};
use sluice_replica::journal::Journal;
use sluice_replica::{EngineKind, EngineOptions};

use super::{get, put};

const ROLES: &str = r#"
    CREATE ROLE owner LOGIN; CREATE ROLE running LOGIN; CREATE ROLE stopped LOGIN;
    CREATE ROLE backup; CREATE ROLE anon; CREATE ROLE "Web; app";
    GRANT CREATE ON SCHEMA public TO owner;
    ALTER DEFAULT PRIVILEGES FOR ROLE owner IN SCHEMA public GRANT ALL ON TABLES TO anon, running;
    ALTER DEFAULT PRIVILEGES FOR ROLE owner GRANT SELECT ON TABLES TO "Web; app", stopped, PUBLIC"#;

fn url(postgres: &Postgres, role: &str) -> String {
    let url = postgres.url("127.0.0.1");
    url.replace("//sluice@", &format!("//{role}@"))
}

fn journal(postgres: &Postgres, role: &str) -> Journal {
    let options = EngineOptions::new(EngineKind::Postgres, url(postgres, role));
    Journal::new(&options, LIMIT)
}

/// The roles that can read or change the table.
fn with_access(postgres: &Postgres) -> String {
    postgres.sql(
        "SELECT string_agg(rolname, ',' ORDER BY rolname) FROM pg_roles WHERE NOT rolsuper AND rolname !~ '^pg_'
            AND has_table_privilege(oid, 'sluice_journal', 'SELECT, INSERT, UPDATE, DELETE, TRUNCATE, TRIGGER')",
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn postgres_default_grants_are_revoked_and_deliberate_ones_stay() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::postgres().await;
    let Engine::Postgres(postgres) = &engine else {
        unreachable!();
    };
    postgres.sql(ROLES);
    let start = async |number: usize, role: &str| {
        let mut replica = Replica::new(dir.path(), &engine, number, &[]);
        let flags = &mut replica.flags;
        flags.retain(|it| !it.starts_with("--engine-endpoints"));
        flags.push(format!("--engine-endpoints={}", url(postgres, role)));
        replica.start().await;
        replica
    };

    // A new table.
    journal(postgres, "owner").inspect().await.unwrap();
    assert_eq!(with_access(postgres), "owner");
    // A later grant is deliberate, although it equals the default.
    postgres.sql("GRANT ALL ON sluice_journal TO running");
    journal(postgres, "owner").inspect().await.unwrap();
    assert_eq!(with_access(postgres), "owner,running");

    // A table as earlier releases left it. A role that may not revoke works, and warns.
    postgres.sql("DROP TABLE sluice_journal");
    journal(postgres, "owner").read(None).await.unwrap();
    postgres.sql(
        "GRANT SELECT, INSERT, UPDATE, DELETE ON sluice_journal TO stopped;
        GRANT SELECT ON sluice_journal TO backup",
    );
    let running = start(0, "running").await;
    put(&running.url, "key", "before").await;
    let log = running.process.as_ref().unwrap().log_tail(100);
    let warning = log.lines().find(|it| it.contains("REVOKE ALL"));
    let names = |line: &str| ["anon", "Web; app", "PUBLIC"].map(|it| line.contains(it));
    assert_eq!(warning.map(names), Some([true; 3]), "{log}");
    let everybody = "Web; app,anon,backup,owner,running,stopped";
    assert_eq!(with_access(postgres), everybody);

    // So does the owner, if the server refuses.
    postgres.sql(
        "CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE insufficient_privilege; END';
        CREATE EVENT TRIGGER refuse ON ddl_command_start WHEN TAG IN ('REVOKE') EXECUTE FUNCTION refuse()",
    );
    journal(postgres, "owner").inspect().await.unwrap();
    assert_eq!(with_access(postgres), everybody);
    postgres.sql("DROP EVENT TRIGGER refuse");

    let owner = start(1, "owner").await;
    assert_eq!(with_access(postgres), "backup,owner,running,stopped");
    let log = owner.process.as_ref().unwrap().log_tail(100);
    let kept = log.lines().find(|it| it.contains("keep their access"));
    assert!(
        kept.is_some_and(|it| it.contains("backup, running, stopped")),
        "{log}"
    );
    put(&running.url, "key", "after").await;
    assert_eq!(get(&owner.url, "key").await, "after");
}
