//! The arguments of `container`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::container::passwords::Password;

#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub enum ContainerCommand {
    /// Copy this program and its entry point, for the stock MySQL image
    Install {
        /// The destination
        directory: PathBuf,
    },

    /// Generate the password files that are missing
    Passwords {
        /// The passwords to replace
        replace: Vec<Password>,
    },

    /// Issue the certificates that are missing or about to expire
    Certificates,

    /// Write agent.yaml and MySQL's option files
    Configure,

    /// Run 'start' and 'lifecycle' until mysqld exits
    Server(MysqldArgs),

    /// Run 'configure', and then keep 'start', 'lifecycle', the agent and the guard running
    Member(MysqldArgs),

    /// Prepare the data directory, run 'prestart', and become mysqld
    Start(MysqldArgs),

    /// Set this member up, and apply changed passwords
    Lifecycle,

    /// Print a dump of this server
    Dump,

    /// Start a new cluster from the dump on standard input
    Load,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct MysqldArgs {
    /// Options for mysqld
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub options: Vec<String>,
}
