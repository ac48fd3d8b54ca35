//! A private Redis server with a password, which keeps nothing on disk.

use crate::server::{Process, free_port};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The server.
#[derive(Debug)]
pub struct Redis {
    process: Option<Process>,
    port: String,
}

impl Redis {
    /// Starts one.
    ///
    /// # Panics
    /// When it does not start.
    pub fn start() -> Self {
        let mut redis = Redis { process: None, port: free_port().expect("a free port").to_string() };
        redis.restart();
        redis
    }

    /// Ends it.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Starts it again, empty.
    ///
    /// # Panics
    /// When it does not start.
    pub fn restart(&mut self) {
        self.kill();
        let flags = ["--bind", "127.0.0.1", "--port", &self.port, "--save", "", "--requirepass", "secret"];
        let child = Command::new("redis-server").args(flags).stdout(Stdio::null()).spawn();
        self.process = Some(Process(child.expect("redis-server is installed")));
        let began = Instant::now();
        while self.ask(&["PING"]).trim() != "PONG" {
            assert!(began.elapsed() < Duration::from_secs(30), "Redis does not start");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// How it is reached.
    pub fn url(&self) -> String {
        format!("redis://:secret@127.0.0.1:{}", self.port)
    }

    /// What it answers to a command.
    ///
    /// # Panics
    /// Without `redis-cli`.
    pub fn ask(&self, command: &[&str]) -> String {
        let output =
            Command::new("redis-cli").env("REDISCLI_AUTH", "secret").args(["-p", &self.port]).args(command).output();
        String::from_utf8_lossy(&output.expect("redis-cli is installed").stdout).into_owned()
    }
}
