//! Client-side programs, which run in the test's own network namespace.

use std::path::{Path, PathBuf};

use super::cluster::Cluster;
use super::process::Process;

/// A running program. Killed on drop.
pub struct Program {
    process: Process,
    log: PathBuf,
}

impl Cluster {
    /// Starts `program` with the arguments `args`. Its output goes to `<name>.log` in the test's directory.
    pub fn start_program(&self, name: &str, program: &Path, args: &[&str]) -> Program {
        let log = self.sandbox.folder().join(format!("{name}.log"));
        let args: Vec<String> = args.iter().map(ToString::to_string).collect();
        let process = Process::start(
            self.sandbox.orphan_policy(),
            self.sandbox.network().hub(),
            program,
            &args,
            &[],
            &log,
        );
        Program { process, log }
    }
}

impl Program {
    /// The process's id.
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Whether the process has not exited yet.
    pub fn is_running(&mut self) -> bool {
        self.process.is_running()
    }

    /// Returns the program's output.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("\n---- {}\n{}", self.log.display(), self.log());
        }
        self.process.kill();
    }
}
