//! The arguments of `verify`.

use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;

use super::values::{nonzero_duration, qualified_table};
use crate::verify;

pub(super) const EXAMPLES: &str = "\
Examples:
  mysql-ha-agent verify
  mysql-ha-agent verify --member db2 --table shop.orders";

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct VerifyArgs {
    /// Compare only these members, separated by commas
    #[arg(long, alias = "members", value_name = "NAMES", value_delimiter = ',')]
    pub member: Vec<String>,

    /// Compare only these schemas, separated by commas
    #[arg(long, alias = "schemas", value_name = "NAMES", value_delimiter = ',')]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub schema: Vec<String>,

    /// Compare only these tables and their triggers, separated by commas
    #[arg(long, alias = "tables", value_name = "SCHEMA.TABLE", value_delimiter = ',', value_parser = qualified_table)]
    pub table: Vec<String>,

    /// Accept that this object differs, also in later runs; repeatable
    ///
    /// NAME is USER@HOST, SCHEMA, SCHEMA.OBJECT or SCHEMA.TABLE.COLUMN. For rows, see --accept-rows.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub accept: Vec<String>,

    /// Stop comparing the rows of this table, also in later runs; repeatable
    ///
    /// A failover then loses the rows that only the primary has in it.
    #[arg(long, value_name = "SCHEMA.TABLE", value_parser = qualified_table)]
    pub accept_rows: Vec<String>,

    /// Report the differences that earlier runs have accepted
    #[arg(long)]
    pub reset_accepted: bool,

    /// How long to wait for a replica that makes no progress, a locked table, or a row that keeps changing
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = nonzero_duration)]
    pub timeout: Duration,
}

impl VerifyArgs {
    pub(crate) fn options(&self) -> verify::Options {
        let Self {
            member,
            schema,
            table,
            accept,
            accept_rows,
            reset_accepted,
            timeout,
        } = self.clone();

        verify::Options {
            members: member,
            paths: [schema, table].concat(),
            accept,
            accept_rows,
            reset_accepted,
            timeout,
        }
    }
}
