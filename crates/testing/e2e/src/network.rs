//! A test network whose links can be cut in each direction separately. Every host is a Linux network namespace, and
//! another namespace routes or drops the packets between them.
//!
//! The namespaces have no externally visible names or addresses, so networks do not interfere with each other. The
//! kernel removes a namespace when its last thread, process and file descriptor are gone, however this process exits.

use nix::sched::{CloneFlags, setns, unshare};
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use tempfile::NamedTempFile;

/// A network namespace in which processes can be started and connections opened.
#[derive(Debug)]
pub struct NetNamespace {
    namespace: File,
    /// The file that replaces `/etc/hosts` for processes in this namespace.
    host_names: Option<PathBuf>,
}

impl NetNamespace {
    /// Creates a namespace.
    ///
    /// # Errors
    /// `PermissionDenied` if this user may not create namespaces.
    fn new() -> io::Result<Self> {
        // A namespace disappears with its thread unless a file descriptor keeps it alive.
        let creator_thread = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            File::open("/proc/thread-self/ns/net")
        });
        let namespace = creator_thread.join().expect("the thread should not panic")?;
        let host = NetNamespace { namespace, host_names: None };
        host.ip("link set lo up")?;
        Ok(host)
    }

    /// Runs `action` in the namespace. Processes and connections that it creates stay in the namespace.
    ///
    /// # Errors
    /// If the namespace cannot be entered.
    pub fn run_inside<T: Send>(&self, action: impl FnOnce() -> T + Send) -> io::Result<T> {
        let enter_and_run = || {
            setns(&self.namespace, CloneFlags::CLONE_NEWNET)?;
            Ok(action())
        };
        std::thread::scope(|scope| scope.spawn(enter_and_run).join().expect("the action should not panic"))
    }

    /// Starts a process in the namespace, which resolves the network's host names.
    pub(crate) fn spawn(&self, command: &mut Command) -> io::Result<Child> {
        self.run_inside(|| {
            self.host_names.as_deref().map(use_host_names).transpose()?;
            command.spawn()
        })?
    }

    /// Runs `ip` in the namespace.
    fn ip(&self, arguments: &str) -> io::Result<()> {
        let output = self.run_inside(|| Command::new("ip").args(arguments.split(' ')).output())?;
        let output = output.map_err(|e| io::Error::other(format!("ip: {e}; scripts/test installs it")))?;
        if output.status.success() {
            return Ok(());
        }
        Err(io::Error::other(format!("ip {arguments}: {}", String::from_utf8_lossy(&output.stderr))))
    }

    /// Returns the path by which other processes can refer to this namespace.
    fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.namespace.as_raw_fd())
    }
}

/// Replaces `/etc/hosts` for this thread and the processes that it starts, in a private mount namespace.
fn use_host_names(file: &Path) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    let is_mounted = Command::new("mount").args(["--make-rprivate", "/"]).status()?.success()
        && Command::new("mount").arg("--bind").arg(file).arg("/etc/hosts").status()?.success();
    if is_mounted { Ok(()) } else { Err(io::Error::other("could not mount the file of host names")) }
}

/// The test network. Hosts are numbered from 1.
#[derive(Debug)]
pub struct Network {
    router: NetNamespace,
    host_names: Option<NamedTempFile>,
}

impl Network {
    /// Creates a network without hosts.
    ///
    /// # Errors
    /// `PermissionDenied` if this user may not create namespaces.
    pub fn new() -> io::Result<Self> {
        let router = NetNamespace::new()?;
        // Enable IP forwarding from inside the router's namespace, because this file applies to the namespace of the
        // thread that opens it.
        router.run_inside(|| std::fs::write("/proc/sys/net/ipv4/ip_forward", "1"))??;
        Ok(Network { router, host_names: None })
    }

    /// Like [`Network::new`], but returns `None` if this user may not create namespaces.
    ///
    /// # Panics
    /// On any other error.
    pub fn if_permitted() -> Option<Self> {
        match Self::new() {
            Ok(network) => Some(network),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => None,
            Err(error) => panic!("could not create the test network: {error}"),
        }
    }

    /// Gives a name to each host that is added later.
    ///
    /// # Errors
    /// If the file of names cannot be created.
    pub fn with_host_names(self) -> io::Result<Self> {
        Ok(Network { host_names: Some(NamedTempFile::new()?), ..self })
    }

    /// Returns the name of a host, if the hosts have names.
    pub(crate) fn host_name(&self, id: usize) -> Option<String> {
        self.host_names.as_ref().map(|_| format!("node{id}.test"))
    }

    /// Returns the first address of a host.
    pub fn address(id: usize) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, u8::try_from(id).expect("the host number should fit in a byte"), 1)
    }

    /// Creates the namespace of host `id` and connects it to the router.
    ///
    /// # Errors
    /// If the namespace or its link cannot be set up.
    pub fn add_host(&self, id: usize) -> io::Result<NetNamespace> {
        let host_names = self.host_names.as_ref().map(|file| file.path().to_owned());
        let host = NetNamespace { host_names, ..NetNamespace::new()? };
        self.router.ip(&format!("link add to{id} type veth peer name eth0 netns {}", host.path()))?;
        self.router.ip(&format!("address add {}/24 dev to{id}", Self::gateway(id)))?;
        self.router.ip(&format!("link set to{id} up"))?;
        host.ip("link set eth0 up")?;
        self.set_address(id, &host, Self::address(id))?;
        Ok(host)
    }

    fn gateway(id: usize) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(Self::address(id)) + 1)
    }

    /// Moves a host and its name to its second address, to which cuts do not apply.
    pub(crate) fn change_address(&self, id: usize, host: &NetNamespace) -> io::Result<()> {
        host.ip("-4 address flush dev eth0")?;
        self.set_address(id, host, Ipv4Addr::from(u32::from(Self::gateway(id)) + 1))
    }

    fn set_address(&self, id: usize, host: &NetNamespace, address: Ipv4Addr) -> io::Result<()> {
        host.ip(&format!("address add {address}/24 dev eth0"))?;
        host.ip(&format!("route add default via {}", Self::gateway(id)))?;
        let (Some(file), Some(name)) = (&self.host_names, self.host_name(id)) else { return Ok(()) };
        // Lines have a fixed length, so that a reader never sees the file truncated.
        let line = format!("{address:15} {name:15}\n");
        file.as_file().write_all_at(line.as_bytes(), ((id - 1) * line.len()) as u64)
    }

    /// Silently drops all packets from host `from` to host `to`. The reverse direction is unaffected.
    ///
    /// # Errors
    /// If the routing rule cannot be added.
    pub fn cut(&self, from: usize, to: usize) -> io::Result<()> {
        self.rule("add", from, to)
    }

    /// Undoes one [`Network::cut`].
    ///
    /// # Errors
    /// If there is no such cut.
    pub fn heal(&self, from: usize, to: usize) -> io::Result<()> {
        self.rule("delete", from, to)
    }

    fn rule(&self, action: &str, from: usize, to: usize) -> io::Result<()> {
        self.router.ip(&format!("rule {action} from {} to {} blackhole", Self::address(from), Self::address(to)))
    }
}
