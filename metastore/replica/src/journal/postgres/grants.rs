//! Takes back the access to the table that other roles got through default privileges.
//!
//! PostgreSQL does not record where a grant came from, so one counts as a default if the owner's
//! default privileges would give all of it. These are revoked only once, which a comment records:
//! whatever an operator grants later is meant.

use sluice_metastore_client::causes;
use tokio_postgres::{Client, Error};

/// The comment on the primary key. One on the table would have to wait for autovacuum.
const MARK: &str = "sluice: default privileges revoked, v1";

/// Whether this user may revoke, the comment, and the quoted name of the primary key.
const TABLE: &str = "
    SELECT pg_has_role(relowner, 'USAGE'), obj_description(key.oid, 'pg_constraint'), quote_ident(conname)
    FROM pg_class JOIN pg_constraint key ON conrelid = pg_class.oid AND contype = 'p'
    WHERE pg_class.oid = 'sluice_journal'::regclass";

/// Each other role whose grant is a default, quoted, and whether a connected replica may depend on
/// it. Grantee 0 is `PUBLIC`.
const DEFAULT_GRANTS: &str = "
    SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END,
        array_agg(privilege_type) @> '{SELECT,INSERT,UPDATE,DELETE}' AND EXISTS (
            SELECT FROM pg_stat_activity
            WHERE application_name = 'sluice' AND datname = current_database()
                AND NOT pg_has_role(usesysid, relowner, 'USAGE')
                AND CASE grantee WHEN 0 THEN true ELSE pg_has_role(usesysid, grantee, 'USAGE') END)
    FROM pg_class, aclexplode(relacl) AS given
    WHERE pg_class.oid = 'sluice_journal'::regclass AND grantee <> relowner
    GROUP BY grantee, relowner, relnamespace
    HAVING array_agg(privilege_type) <@ ARRAY(
        SELECT usual.privilege_type FROM pg_default_acl, aclexplode(defaclacl) AS usual
        WHERE defaclrole = relowner AND defaclobjtype = 'r' AND defaclnamespace IN (0, relnamespace)
            AND usual.grantee = given.grantee)
    ORDER BY 1";

/// The other roles that have any grant, or NULL.
const GRANTEES: &str = "
    SELECT string_agg(DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END, ', ')
    FROM pg_class, aclexplode(relacl)
    WHERE pg_class.oid = 'sluice_journal'::regclass AND grantee <> relowner";

/// Revokes the default grants if that has not been done yet, and warns about those that remain.
/// It is no error if the server refuses to revoke them.
pub(super) async fn restrict(client: &Client) -> Result<(), Error> {
    let mut unused = Vec::<String>::new();
    let mut remaining = Vec::new();
    // In this order: another replica that revokes in between must not cause a warning here.
    let table = client.query_opt(TABLE, &[]).await?;
    for row in client.query(DEFAULT_GRANTS, &[]).await? {
        if row.try_get(1)? {
            remaining.push(row.try_get(0)?);
        } else {
            unused.push(row.try_get(0)?);
        }
    }
    if let Some(table) = table
        && table.try_get(0)?
        && table.try_get::<_, Option<&str>>(1)? != Some(MARK)
    {
        match revoke(client, &unused, table.try_get(2)?).await {
            Ok(()) => unused.clear(),
            Err(error) if error.as_db_error().is_some() => {
                let error = causes(&error);
                tracing::warn!(error, "cannot revoke default privileges on sluice_journal");
            }
            Err(error) => return Err(error),
        }
    }
    remaining.append(&mut unused);
    if !remaining.is_empty() {
        tracing::warn!(
            roles = remaining.join(", "),
            "other PostgreSQL roles have default privileges on the table that holds every Secret: unless Sluice uses them, run REVOKE ALL ON sluice_journal FROM these roles as its owner"
        );
    }
    Ok(())
}

/// One transaction. It does not wait for a standby that is away: if a failover loses it, the next
/// start repeats it. The lock serializes replicas that start together.
async fn revoke(client: &Client, roles: &[String], primary_key: &str) -> Result<(), Error> {
    let roles = roles.join(", ");
    let revoke = if roles.is_empty() {
        String::new()
    } else {
        format!("REVOKE ALL ON sluice_journal FROM {roles};")
    };
    let statements = format!(
        "SELECT set_config('synchronous_commit', 'local', true);
        SELECT pg_advisory_xact_lock(hashtext('sluice_journal'));
        {revoke}
        COMMENT ON CONSTRAINT {primary_key} ON sluice_journal IS '{MARK}'"
    );
    client.batch_execute(&statements).await?;
    if !roles.is_empty() {
        tracing::warn!(
            roles,
            "revoked other PostgreSQL roles' default privileges on sluice_journal; if Sluice uses one of them, grant it SELECT, INSERT, UPDATE and DELETE again"
        );
    }
    // A grant from default privileges that have changed since then looks like a deliberate one.
    let left: Option<String> = client.query_one(GRANTEES, &[]).await?.try_get(0)?;
    if let Some(roles) = left {
        tracing::warn!(
            roles,
            "these PostgreSQL roles keep their access to sluice_journal, which holds every Secret; revoke it from those that do not need it"
        );
    }
    Ok(())
}
