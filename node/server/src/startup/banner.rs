//! The startup banner: the node's addresses, and warnings about who can reach them.

use super::listeners::BoundAddresses;
use crate::cluster::{Cluster, needs_login};
use crate::config::Config;
use dcache_protocol::control::API_VERSION;
use dcache_protocol::size::format_size;
use dcache_protocol::tls::TlsMode;
use dcache_protocol::{NodeRecord, VERSION};
use std::net::SocketAddr;

/// Logs the startup banner. Like all log output, it goes to stderr.
pub fn banner(config: &Config, me: &NodeRecord, cluster: &Cluster, bound: &BoundAddresses) {
    let listening = bound.advertised(None);
    let identity = cluster.identify();
    let role = match identity.cluster_id {
        Some(_) => format!("cluster {:?}", identity.cluster_name),
        None if !config.join.is_empty() => "joining".into(),
        None => "single node".into(),
    };
    let share = if config.memory_is_default { " (25 % of this machine)" } else { "" };
    let takes_tls_only = config.tls.as_ref().is_some_and(|tls| tls.listeners.control == TlsMode::Required);
    let scheme = if takes_tls_only { "https" } else { "http" };
    let describe = |advertised: &str, listening: &str| match advertised == listening {
        true => advertised.to_owned(),
        false => format!("{advertised} (advertised; listening on {listening})"),
    };
    let mut banner = format!(
        "dcache {VERSION}  {role}  {:?}  memory {}{share}  {} workers\n  gateway   {}   any Redis client\n  cluster   {}   cluster-aware Redis clients\n  control   {scheme}://{}   {API_VERSION}\n  peers     {}\n  data      {}",
        me.name,
        format_size(config.memory_bytes),
        config.workers,
        describe(&me.addresses.gateway, &listening.gateway),
        describe(&me.addresses.cluster, &listening.cluster),
        describe(&me.addresses.control, &listening.control),
        match config.redis.is_peer_port_off {
            true => "off".into(),
            false => describe(&me.addresses.peers, &listening.peers),
        },
        config.data_dir.display(),
    );
    banner.extend(bound.extra_gateways.iter().map(|address| format!("\n  also      {address}   any Redis client")));
    banner.extend(bound.memcached.map(|address| format!("\n  memcached {address}   memcached clients")));
    banner.extend(bound.sentinel.map(|address| format!("\n  sentinel  {address}   Redis Sentinel clients")));
    banner.extend(
        config.sockets.iter().map(|(path, kind)| format!("\n  socket    {}   {} clients", path.display(), kind.name())),
    );
    let tls =
        config.tls.as_ref().map(|tls| format!("\n  tls       {}   certificate {}", tls.listeners, tls.cert.display()));
    banner.extend(tls);
    for line in banner.lines() {
        tracing::info!("{line}");
    }
    if let Some(notice) = dcache_base::DEV_BUILD_NOTICE {
        tracing::info!("{notice}");
    }

    cluster.config_warnings(&cluster.metadata());
    if let Some(tls) = &cluster.shared.tls {
        for warning in tls.expiry_warning().into_iter().chain(tls.name_warning(config.announce.as_deref())) {
            tracing::warn!("{warning}");
        }
    }
    let open: Vec<&SocketAddr> = [&config.gateway, &config.cluster, &config.control, &config.peers]
        .into_iter()
        .chain(&config.memcached)
        .chain(&config.sentinel)
        .chain(&bound.extra_gateways)
        .filter(|address| !address.ip().is_loopback())
        .collect();
    let needs_login = needs_login(&cluster.metadata().users);
    let is_member = identity.cluster_id.is_some() || !config.join.is_empty();
    match (open.is_empty(), config.allows_anonymous) {
        (true, _) if config.insecure => {
            tracing::info!("started with --insecure, but listening on loopback addresses only")
        }
        (true, _) if needs_login || is_member => tracing::info!("listening on loopback addresses only"),
        (true, _) => tracing::info!("listening on loopback addresses only; no login is required"),
        (false, _) if needs_login && config.insecure => {
            tracing::warn!("INSECURE: peers are not required to authenticate; listening on {open:?}")
        }
        (false, _) if needs_login => tracing::info!("clients and operators must log in"),
        (false, true) if is_member => {
            tracing::warn!(
                "INSECURE: reachable from the network, and no login is required unless the cluster has a \
                     password: {open:?}"
            );
        }
        (false, true) => {
            let lacks = if config.tls.is_some() { "authentication" } else { "encryption or authentication" };
            tracing::warn!("INSECURE: reachable from the network without {lacks}: {open:?}");
        }
        (false, false) if cluster.shared.is_gateway_open => {
            tracing::warn!(
                "INSECURE: protected-mode is off, so remote Redis clients need no login unless a password is set"
            );
        }
        (false, false) if is_member => tracing::info!("the cluster's users and passwords apply here"),
        (false, false) => {
            tracing::info!("remote clients are rejected until a password is set: dcache user passwd default")
        }
    }
}
