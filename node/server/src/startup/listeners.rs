//! Binds a node's ports and Unix sockets. This comes first, so that a conflict fails the start early.

use crate::config::{Config, ExtraGateway};
use dcache_base::error::ConfigError;
use dcache_core::ListenerKind;
use dcache_node_io::data::accept::ClientListener;
use dcache_node_io::net::tls::mode_of;
use dcache_node_io::sys::process::InheritedUmask;
use dcache_node_io::sys::sockets;
use dcache_protocol::Addresses;
use dcache_protocol::tls::TlsMode;
use std::fs::{self, Permissions};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

/// The node's listeners.
pub struct Listeners {
    pub clients: Vec<ClientListener>,
    pub control: TcpListener,
    pub peers: Option<TcpListener>,
    pub sentinel: Option<TcpListener>,
    pub bound: BoundAddresses,
    pub socket_files: Vec<OwnedFile>,
}

/// The addresses that the listeners were given. A port that is turned off has the number 0.
pub struct BoundAddresses {
    /// The gateway, cluster, control API and peer ports.
    main: [SocketAddr; 4],
    pub memcached: Option<SocketAddr>,
    pub sentinel: Option<SocketAddr>,
    pub extra_gateways: Vec<SocketAddr>,
}

impl BoundAddresses {
    /// Returns the addresses of the main ports, with the host replaced by `announce` if that is given.
    pub fn advertised(&self, announce: Option<&str>) -> Addresses {
        let [gateway, cluster, control, peers] = self.main.map(|address| advertised(address, announce));
        Addresses { gateway, cluster, control, peers }
    }
}

pub fn advertised(address: SocketAddr, announce: Option<&str>) -> String {
    announce.map_or_else(|| address.to_string(), |host| format!("{host}:{}", address.port()))
}

impl Listeners {
    pub fn bind(config: &Config, umask: &InheritedUmask) -> Result<Listeners, ConfigError> {
        let redis = &config.redis;
        let keepalive = redis.keepalive.unwrap_or(sockets::CLIENT_KEEPALIVE);
        let mode = |kind| config.tls.as_ref().map_or(TlsMode::Off, |tls| mode_of(&tls.listeners, kind));
        let bind = |name: &str, flag: &str, address: SocketAddr| {
            let listener = match sockets::bind(name, flag, address) {
                Err(_) if redis.movable_ports.contains(&flag) => sockets::bind(name, flag, (address.ip(), 0).into()),
                result => result,
            }?;
            let address = listener.local_addr().map_err(|error| ConfigError::failed(error.to_string()))?;
            Ok::<_, ConfigError>((listener, address))
        };

        let mut clients = Vec::new();
        let mut extra_gateways = Vec::new();
        for &ExtraGateway { address, is_optional, requires_tls } in &redis.extra_gateways {
            let kind = ListenerKind::Gateway;
            let tls = if requires_tls { TlsMode::Required } else { mode(kind) };
            match sockets::listen(address, true) {
                Ok(listener) => {
                    clients.push(ClientListener { socket: listener.into(), kind, tls, keepalive });
                    extra_gateways.push(address);
                }
                Err(error) if is_optional && error.kind() != io::ErrorKind::AddrInUse => {
                    tracing::info!("not listening on the optional address {address}: {error}");
                }
                Err(error) => return Err(ConfigError::failed(format!("cannot listen on {address}: {error}"))),
            }
        }

        let mut bind_for_clients = |kind: ListenerKind, flag: &str, address: SocketAddr| {
            if redis.is_tcp_off && kind != ListenerKind::Memcached {
                return Ok::<_, ConfigError>(SocketAddr::new(address.ip(), 0));
            }
            let (listener, address) = bind(kind.name(), flag, address)?;
            for listener in sockets::with_beside(listener) {
                clients.push(ClientListener { socket: listener.into(), kind, tls: mode(kind), keepalive });
            }
            Ok(address)
        };
        let gateway = bind_for_clients(ListenerKind::Gateway, "gateway", config.gateway)?;
        let cluster = bind_for_clients(ListenerKind::Cluster, "listen", config.cluster)?;
        let (control, control_address) = bind("control", "control", config.control)?;
        let peers = (!redis.is_peer_port_off).then(|| bind("peers", "peers", config.peers)).transpose()?;
        let (peers, peers_address) = peers.unzip();
        let peers_address = peers_address.unwrap_or(SocketAddr::new(config.peers.ip(), 0));
        let memcached = config
            .memcached
            .map(|address| bind_for_clients(ListenerKind::Memcached, "memcached", address))
            .transpose()?;
        let sentinel = config.sentinel.map(|address| bind("sentinel", "sentinel", address)).transpose()?;
        let (sentinel, sentinel_address) = sentinel.unzip();

        let mut socket_files = Vec::new();
        for (path, kind) in &config.sockets {
            let follows_umask = redis.socket_follows_umask && *kind == ListenerKind::Gateway;
            let mode = if follows_umask { umask.socket_mode() } else { config.socket_mode };

            let (listener, file) = bind_unix(path, mode).map_err(|error| {
                ConfigError::failed(format!("cannot listen on the Unix socket {}", path.display()))
                    .why(error.to_string())
                    .hint("choose an unused path of at most 100 bytes, in a directory that the node can write to")
            })?;
            clients.push(ClientListener { socket: listener.into(), kind: *kind, tls: TlsMode::Off, keepalive });
            socket_files.push(file);
        }

        let main = [gateway, cluster, control_address, peers_address];
        let bound = BoundAddresses { main, memcached, sentinel: sentinel_address, extra_gateways };
        Ok(Listeners { clients, control, peers, sentinel, bound, socket_files })
    }
}

/// Binds a Unix socket. An existing file is replaced only if it is a socket on which no process listens.
fn bind_unix(path: &Path, mode: u32) -> io::Result<(UnixListener, OwnedFile)> {
    if let Ok(existing) = fs::symlink_metadata(path) {
        if !existing.file_type().is_socket() {
            return Err(io::Error::other("the file exists and is not a socket"));
        }
        match UnixStream::connect(path) {
            Ok(_) => return Err(io::Error::other("another process is listening on it")),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path)?,
            Err(error) => return Err(error),
        }
    }
    // The node's umask keeps other users out until the mode is set.
    let listener = UnixListener::bind(path)?;
    let file = OwnedFile::new(path, mode)?;
    listener.set_nonblocking(true)?;
    Ok((listener, file))
}

/// A file that is removed on drop, unless another process has replaced it.
pub struct OwnedFile {
    path: PathBuf,
    created: (u64, i64, i64),
}

impl OwnedFile {
    /// Takes ownership of an existing file, and sets its permissions.
    pub fn new(path: &Path, mode: u32) -> io::Result<OwnedFile> {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        Ok(OwnedFile { path: path.into(), created: inode_and_time(path)? })
    }
}

impl Drop for OwnedFile {
    fn drop(&mut self) {
        if inode_and_time(&self.path).is_ok_and(|now| now == self.created) {
            // The next start replaces a file that is left behind.
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn inode_and_time(path: &Path) -> io::Result<(u64, i64, i64)> {
    fs::symlink_metadata(path).map(|file| (file.ino(), file.mtime(), file.mtime_nsec()))
}
