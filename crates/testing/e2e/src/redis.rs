//! A private, password-protected Redis server without persistence.

use crate::process::Process;
use crate::server::free_port;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// A private Redis server.
#[derive(Debug)]
pub struct Redis {
    process: Option<Process>,
    port: String,
}

impl Redis {
    /// Starts a server.
    ///
    /// # Panics
    /// If it does not start.
    pub fn start() -> Self {
        let mut redis = Redis { process: None, port: free_port().expect("a port should be free").to_string() };
        redis.restart();
        redis
    }

    /// Kills the server.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Restarts the server with no data.
    ///
    /// # Panics
    /// If it does not start.
    pub fn restart(&mut self) {
        self.kill();
        let flags = ["--bind", "127.0.0.1", "--port", &self.port, "--save", "", "--requirepass", "secret"];
        let child = Command::new("redis-server").args(flags).stdout(Stdio::null()).spawn();
        self.process = Some(Process(child.expect("redis-server should be installed")));
        let began = Instant::now();
        while self.run_command(&["PING"]).trim() != "PONG" {
            assert!(began.elapsed() < Duration::from_secs(30), "Redis did not start");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Returns the connection URL.
    pub fn url(&self) -> String {
        format!("redis://:secret@127.0.0.1:{}", self.port)
    }

    /// Runs a command and returns its output.
    ///
    /// # Panics
    /// If `redis-cli` is not installed.
    pub fn run_command(&self, command: &[&str]) -> String {
        let output =
            Command::new("redis-cli").env("REDISCLI_AUTH", "secret").args(["-p", &self.port]).args(command).output();
        String::from_utf8_lossy(&output.expect("redis-cli should be installed").stdout).into_owned()
    }
}
