//! `dcache cert`: lists and rotates the certificates that nodes use for mutual TLS.

use crate::args::cert::Cert;
use crate::command::cluster::secure;
use dcache_app::error::Result;
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::{App, is_describing};
use dcache_protocol::text::counted;
use dcache_protocol::time::rfc3339_seconds;
use dcache_protocol::tls::CertificateStatus;

const COLUMNS: &[Column] = &[
    Column::new("NODE", "node name"),
    Column::new("SERIAL", "serial number of the peer certificate, or - if the node has none"),
    Column::new("ISSUED", "issue time"),
    Column::new("RENEWS", "time of the next automatic renewal"),
    Column::new("EXPIRES", "expiry time"),
    Column::new("HOSTS", "hostnames and addresses in the certificate").wide(),
    Column::new("ROOT", "SHA-256 fingerprint of the issuing CA certificate").wide(),
    Column::new("ERROR", "reason why the certificate could not be fetched or renewed").wide(),
];

const FIELDS: &[&str] = &["items", "each with", "node", "certificate", "serverCertificate", "error"];

pub async fn run(app: &App, verb: Cert) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(COLUMNS, "CertificateList", FIELDS)?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    let all = match verb {
        Cert::List => control.certificates().await?,
        Cert::Rotate(args) if args.root => return secure::renew_root(app, &args.wait).await,
        Cert::Rotate(_) => control.rotate_certificates().await?,
    };

    print(app, &all)?;

    let failed = all.iter().filter(|status| status.error.is_some()).count();
    if failed > 0 {
        app.out.status(&format!(
            "{} the request failed on {failed} of {}",
            paint(Style::Yellow, "▲"),
            counted(all.len(), "node")
        ));
        return Ok(Exit::Partial);
    }

    if all.iter().all(|status| status.certificate.is_none()) {
        app.out.next("issue a peer certificate to each node: dcache cluster secure");
    }
    Ok(Exit::Ok)
}

fn print(app: &App, all: &[CertificateStatus]) -> Result<()> {
    if app.out.is_machine() {
        return app.out.list("CertificateList", all);
    }

    let mut table = Table::new(COLUMNS);
    for CertificateStatus { node, certificate, error, .. } in all {
        let of = |text: fn(&dcache_protocol::tls::NodeCertificate) -> String| {
            certificate.as_ref().map_or_else(|| "-".to_string(), text)
        };
        table.row(vec![
            clean(node),
            of(|certificate| clean(&certificate.serial)),
            of(|certificate| rfc3339_seconds(certificate.issued_unix_ms)),
            of(|certificate| rfc3339_seconds(certificate.renews_unix_ms)),
            of(|certificate| rfc3339_seconds(certificate.expires_unix_ms)),
            of(|certificate| clean(&certificate.hosts.join(","))),
            of(|certificate| clean(&certificate.root)),
            error.as_ref().map_or_else(|| "-".into(), |why| clean(why)),
        ]);
    }
    app.out.table(&table)?;

    // Scripts expect one row for each node on stdout.
    for status in all {
        if let Some(server) = &status.server_certificate {
            let node = clean(&status.node);
            let serial = clean(&server.serial);
            let expiry = rfc3339_seconds(server.expires_unix_ms);
            app.out.status(&format!("{node}: client-facing certificate {serial} expires {expiry}"));
        }
    }
    Ok(())
}
