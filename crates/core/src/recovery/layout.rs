//! Whether the donor's InnoDB files fit the recipient of a clone.
//!
//! MySQL finds each of these mismatches only after it has dropped the recipient's data: during the transfer
//! (`clone0apply.cc`), or when mysqld starts on the new files.

use std::collections::BTreeSet;

use crate::model::message::Message;

const MIB: u64 = 1 << 20;

/// What a clone copies. Sizes are in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DonorFiles {
    /// `innodb_data_file_path`.
    pub data_file_path: String,
    /// The current size of the system tablespace.
    pub system_size: u64,
    /// The size of all other tablespaces, in any directory.
    pub other_size: u64,
    /// The tablespaces with an absolute path, which the clone keeps. Undo tablespaces are moved instead.
    pub external_paths: Vec<String>,
    /// The paths of the undo tablespaces.
    pub undo_paths: Vec<String>,
    /// `lower_case_table_names`, which the data dictionary records.
    pub lower_case_table_names: u64,
    /// A tablespace, the redo log or the undo logs are encrypted.
    pub is_encrypted: bool,
    /// The server accepts TLS connections.
    pub offers_tls: bool,
}

/// Where a clone puts the files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecipientSettings {
    /// `innodb_data_file_path`.
    pub data_file_path: String,
    /// The directories in which InnoDB accepts tablespaces.
    pub directories: Vec<String>,
    /// `lower_case_table_names`.
    pub lower_case_table_names: u64,
    /// A keyring plugin or component is active.
    pub has_keyring: bool,
    /// The free bytes for the data directory once the clone has dropped the data. `None` on another host.
    pub space: Option<u64>,
}

/// Why the donor's files do not fit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mismatch {
    /// The files of the system tablespace differ in number or size.
    SystemTablespace {
        /// The donor's `innodb_data_file_path`.
        donor: String,
        /// The recipient's.
        recipient: String,
    },
    /// `lower_case_table_names` differs, and the donor has this value.
    NameCase(u64),
    /// This tablespace is in a directory that the recipient does not know.
    UnknownDirectory(String),
    /// Two undo tablespaces have this file name, and the clone puts them into one directory.
    DuplicateUndoName(String),
    /// The recipient could not store the keys of encrypted data.
    NoKeyring,
    /// The donor sends such keys only over TLS.
    NoTls,
    /// The donor's data does not fit on the recipient's disk.
    DiskTooSmall {
        /// The size of the donor's data, in bytes.
        needed: u64,
        /// See [`RecipientSettings::space`].
        available: u64,
    },
}

/// Returns every reason why the clone would fail.
#[must_use]
pub fn mismatches(donor: &DonorFiles, recipient: &RecipientSettings) -> Vec<Mismatch> {
    let mut found = Vec::new();

    if system_tablespace_fits(donor, recipient) != Some(true) {
        found.push(Mismatch::SystemTablespace {
            donor: donor.data_file_path.clone(),
            recipient: recipient.data_file_path.clone(),
        });
    }
    if donor.lower_case_table_names != recipient.lower_case_table_names {
        found.push(Mismatch::NameCase(donor.lower_case_table_names));
    }

    let is_known = |path: &str| recipient.directories.iter().any(|directory| is_below(path, directory));
    if let Some(path) = donor.external_paths.iter().find(|path| !is_known(path)) {
        found.push(Mismatch::UnknownDirectory(path.clone()));
    }
    if let Some(name) = duplicate_file_name(&donor.undo_paths) {
        found.push(Mismatch::DuplicateUndoName(name.to_owned()));
    }

    if donor.is_encrypted && !recipient.has_keyring {
        found.push(Mismatch::NoKeyring);
    }
    if donor.is_encrypted && !donor.offers_tls {
        found.push(Mismatch::NoTls);
    }

    // MySQL counts every file against the data directory, also those that it puts elsewhere.
    let needed = donor.system_size + donor.other_size;
    if let Some(available) = recipient.space
        && needed > available
    {
        found.push(Mismatch::DiskTooSmall { needed, available });
    }
    found
}

/// The sizes that one entry of `innodb_data_file_path` allows.
#[derive(Debug, Clone, Copy)]
struct SizeRange {
    initial: u64,
    maximum: u64,
}

/// Returns whether each of the donor's files has a size that the recipient's entry in its position allows. The names
/// do not matter. `None` if a setting cannot be parsed.
fn system_tablespace_fits(donor: &DonorFiles, recipient: &RecipientSettings) -> Option<bool> {
    let allowed = parse_data_file_path(&recipient.data_file_path)?;

    // Only the last file can grow.
    let entries = parse_data_file_path(&donor.data_file_path)?;
    let (last, fixed) = entries.split_last()?;
    let mut sizes: Vec<u64> = fixed.iter().map(|entry| entry.initial).collect();
    let rest = donor.system_size.saturating_sub(sizes.iter().sum());
    // MySQL reports the size in whole extents, which can be less than the file has.
    sizes.push(rest.max(last.initial));

    let fits = |(size, range): (&u64, &SizeRange)| (range.initial..=range.maximum).contains(size);
    Some(sizes.len() <= allowed.len() && sizes.iter().zip(&allowed).all(fits))
}

/// Parses entries of the form `NAME:SIZE[:autoextend[:max:SIZE]]`, separated by semicolons.
fn parse_data_file_path(setting: &str) -> Option<Vec<SizeRange>> {
    let mut entries = Vec::new();
    for entry in setting.split_terminator(';') {
        let parts: Vec<&str> = entry.split(':').collect();
        let initial = parse_size(parts.get(1)?)?;
        let maximum = match parts[2..] {
            [] => initial,
            ["autoextend"] => u64::MAX,
            ["autoextend", "max", size] => parse_size(size)?,
            _ => return None,
        };
        entries.push(SizeRange { initial, maximum });
    }
    Some(entries)
}

/// Parses a size such as `12M`. InnoDB rounds it down to whole MiB.
fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim_end_matches("newraw").trim_end_matches("raw");
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = match &text[digits.len()..] {
        "" => 1,
        "K" | "k" => 1 << 10,
        "M" | "m" => MIB,
        "G" | "g" => 1 << 30,
        _ => return None,
    };

    let bytes = digits.parse::<u64>().ok()?.checked_mul(unit)?;
    Some(bytes / MIB * MIB)
}

fn is_below(path: &str, directory: &str) -> bool {
    let rest = path.strip_prefix(directory.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.starts_with('/'))
}

fn duplicate_file_name(paths: &[String]) -> Option<&str> {
    let mut names = BTreeSet::new();
    for path in paths {
        let name = path.rsplit_once('/').map_or(path.as_str(), |(_, name)| name);
        if !names.insert(name) {
            return Some(name);
        }
    }
    None
}

impl Mismatch {
    /// Describes the mismatch, and how to end it.
    #[must_use]
    pub fn message(&self) -> Message {
        const MB: u64 = 1_000_000;

        // MySQL cannot change these two settings of an existing data directory.
        let initialise = |setting: String| {
            format!(
                "move the recipient's data directory aside, initialise a new one with {setting}, and run \
                 'mysql-ha-agent init --clone' there"
            )
        };

        match self {
            Self::SystemTablespace { donor, recipient } => Message::new(format!(
                "the donor's system tablespace does not fit the recipient's innodb_data_file_path={recipient}"
            ))
            .with_hint(initialise(format!("innodb_data_file_path={donor}"))),
            Self::NameCase(value) => Message::new("the donor has another lower_case_table_names")
                .with_hint(initialise(format!("lower_case_table_names={value}"))),
            Self::UnknownDirectory(path) => Message::new(format!(
                "the donor's {path} is outside the recipient's innodb_directories"
            ))
            .with_hint("create its directory on the recipient, add that to innodb_directories, and restart mysqld"),
            Self::DuplicateUndoName(name) => Message::new(format!("the donor has two undo tablespaces named {name}"))
                .with_hint("on the donor, set one of them inactive, and drop it"),
            Self::NoKeyring => Message::new("the donor has encrypted data, and the recipient has no keyring")
                .with_hint("configure a keyring on the recipient, and restart mysqld"),
            Self::NoTls => Message::new("the donor has encrypted data, which MySQL clones only over TLS")
                .with_hint("enable TLS on the donor"),
            Self::DiskTooSmall { needed, available } => Message::new(format!(
                "the donor has {} MB, but the data directory has space for {} MB",
                needed / MB,
                available / MB
            ))
            .with_hint("enlarge the disk"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair() -> (DonorFiles, RecipientSettings) {
        let data_file_path = "ibdata1:12M:autoextend".to_owned();
        let donor = DonorFiles {
            data_file_path: data_file_path.clone(),
            system_size: 12 * MIB,
            ..DonorFiles::default()
        };
        let recipient = RecipientSettings {
            data_file_path,
            ..RecipientSettings::default()
        };
        (donor, recipient)
    }

    #[test]
    fn each_file_of_the_system_tablespace_must_fit_its_entry() {
        const TWO: &str = "a:12M;b:12M:autoextend";
        for (theirs, size, ours, fits) in [
            ("sys:76M:autoextend", 140, "ibdata1:12M:autoextend", true),
            ("a:12M:autoextend", 12, "a:76M:autoextend", false),
            ("a:12M:autoextend", 76, "a:76M:autoextend", true),
            ("a:12M:autoextend", 76, "a:12M:autoextend:max:20M", false),
            ("a:12M:autoextend", 76, "a:12M", false),
            (TWO, 24, "a:12M:autoextend", false),
            (TWO, 88, TWO, true),
            ("a:13M:autoextend", 12, "a:13M:autoextend", true),
            (TWO, 24, "a:13M;b:12M:autoextend", false),
            ("a:12M:autoextend", 12, TWO, true),
            ("a:12M:autoextend", 76, TWO, false),
            ("/dev/a:1Graw;/dev/b:12288K", 1036, "a:1024m;b:12582912;", true),
            ("a:12M:autoextend", 12, "a", false),
        ] {
            let (mut donor, mut recipient) = pair();
            donor.data_file_path = theirs.into();
            donor.system_size = size * MIB;
            recipient.data_file_path = ours.into();
            assert_eq!(mismatches(&donor, &recipient).is_empty(), fits, "{theirs} into {ours}");
        }
    }

    #[test]
    fn files_outside_the_data_directory_need_a_place() {
        let (mut donor, mut recipient) = pair();
        donor.external_paths = vec!["/disk/app/t.ibd".into(), "/disk2/app/u.ibd".into()];
        donor.undo_paths = vec!["./undo_001".into(), "u.ibu".into(), "/disk/u.ibu".into()];
        recipient.directories = vec!["/disk/".into()];
        let expected = [
            Mismatch::UnknownDirectory("/disk2/app/u.ibd".into()),
            Mismatch::DuplicateUndoName("u.ibu".into()),
        ];
        assert_eq!(mismatches(&donor, &recipient), expected);

        donor.undo_paths.pop();
        recipient.directories.push("/disk2".into());
        assert_eq!(mismatches(&donor, &recipient), []);
    }

    #[test]
    fn all_mismatches_are_reported_at_once() {
        let (mut donor, mut recipient) = pair();
        donor.lower_case_table_names = 1;
        donor.is_encrypted = true;
        donor.other_size = MIB;
        recipient.space = Some(12 * MIB);
        let too_small = Mismatch::DiskTooSmall {
            needed: 13 * MIB,
            available: 12 * MIB,
        };
        assert_eq!(
            mismatches(&donor, &recipient),
            [Mismatch::NameCase(1), Mismatch::NoKeyring, Mismatch::NoTls, too_small]
        );
    }
}
