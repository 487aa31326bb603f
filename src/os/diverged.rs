//! Saves errant transactions in `state_dir/diverged`. Each GTID set gets a directory, which appears atomically.
//!
//! ```text
//! diverged/20261201T000000.000Z/about.json         the GTIDs, the server, and which may have been acknowledged
//!                               binlog.000007      the raw events, readable by mysqlbinlog
//!                               binlog.000007.txt  the decoded text, if mysqlbinlog is installed
//!                               binlog.000008.enc  the events of an encrypted log, for `decrypt`
//! ```

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde::{Deserialize, Serialize};

use super::files::encrypted::{self, Key, Output};
use super::files::errors::if_exists;
use super::mysqld::datadir::excerpt;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

/// Size limit for decoding a copy, and for its text. Larger copies also need half of the free space. Unit: bytes.
pub(crate) const MAX_DECODE_BYTES: u64 = 64 << 20;
/// The client tool, found on the `PATH`.
pub(crate) const TOOL: &str = "mysqlbinlog";

/// `about.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct About {
    /// `@@server_uuid`.
    pub server_uuid: String,
    /// The errant GTIDs.
    pub extra: GtidSet,
    /// The primary that this server was compared with.
    pub primary: Option<String>,
    /// The epoch of the comparison.
    pub epoch: u64,
    /// The GTIDs that cannot have been acknowledged.
    pub unacknowledged: GtidSet,
    /// Why the other GTIDs may have been acknowledged.
    pub why: String,
    /// What the copy lacks, or `None` if it is complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cut: Option<String>,
    /// Why the decoded text is missing or incomplete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_decoded: Option<Message>,
}

/// The content of a binary log.
pub(crate) trait Log: Read + Seek + Send {}

impl<T: Read + Seek + Send> Log for T {}

/// The parts of one binary log file to copy.
pub(crate) struct Part {
    pub file: PathBuf,
    /// What was scanned. The path may lead elsewhere by now.
    pub source: Box<dyn Log>,
    /// The key with which to encrypt the copy.
    pub key_file: Option<PathBuf>,
    /// The offset at which the header events end. 0 if `ranges` has the whole file.
    pub head: u64,
    /// The start and end offsets of each range to copy.
    pub ranges: Vec<(u64, u64)>,
}

fn archive_dir(state_dir: &Path) -> PathBuf {
    state_dir.join("diverged")
}

/// Returns all copies, oldest first. Their names start with a timestamp.
fn archives(state_dir: &Path) -> io::Result<Vec<PathBuf>> {
    archives_in(&archive_dir(state_dir))
}

fn archives_in(parent: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(entries) = if_exists(fs::read_dir(parent))? else {
        return Ok(Vec::new());
    };

    let mut paths = Vec::new();
    for entry in entries {
        paths.push(entry?.path());
    }
    paths.sort();
    Ok(paths)
}

/// Returns the metadata of a copy, or `None` if it is unreadable or malformed.
fn read_about(archive: &Path) -> Option<About> {
    let json = fs::read(archive.join("about.json")).ok()?;
    serde_json::from_slice(&json).ok()
}

/// Finds an existing copy of exactly this GTID set from this server.
pub(crate) fn existing(state_dir: &Path, server_uuid: &str, extra: &GtidSet) -> Option<(PathBuf, About)> {
    existing_in(&archive_dir(state_dir), server_uuid, extra)
}

/// Like [`existing`], for the copies in `parent`.
pub(crate) fn existing_in(parent: &Path, server_uuid: &str, extra: &GtidSet) -> Option<(PathBuf, About)> {
    let newest_first = archives_in(parent).ok()?.into_iter().rev();
    for path in newest_first {
        if !is_draft(&path)
            && let Some(about) = read_about(&path)
            && about.server_uuid == server_uuid
            && about.extra == *extra
        {
            return Some((path, about));
        }
    }
    None
}

/// Returns whether a copy is unfinished. [`save`] renames it once it is complete.
fn is_draft(archive: &Path) -> bool {
    archive.extension().is_some_and(|extension| extension == "new")
}

/// Saves and syncs a copy, and returns its path and metadata. The timestamp `at` becomes its name. `tool` decodes it,
/// and is normally [`TOOL`].
///
/// # Errors
/// An I/O error. A failed write leaves no partial copy and keeps the earlier ones.
pub(crate) fn save(
    state_dir: &Path,
    at: &str,
    about: About,
    parts: Vec<Part>,
    tool: &Path,
) -> io::Result<(PathBuf, About)> {
    let parent = archive_dir(state_dir);
    create_private_dir(&parent)?;

    // Remove drafts left by an earlier process.
    for stale in archives(state_dir)?.iter().filter(|path| is_draft(path)) {
        fs::remove_dir_all(stale)?;
    }

    save_in(&parent, at, about, parts, tool)
}

/// Like [`save`], but writes to `parent`, and removes nothing that is there.
pub(crate) fn save_in(
    parent: &Path,
    at: &str,
    mut about: About,
    parts: Vec<Part>,
    tool: &Path,
) -> io::Result<(PathBuf, About)> {
    let draft = parent.join(format!("{at}.new"));
    let path = parent.join(at);
    let written = write_draft(&draft, &mut about, parts, tool).and_then(|()| fs::rename(&draft, &path));
    if let Err(error) = written {
        let _ = fs::remove_dir_all(&draft);
        return Err(error);
    }
    File::open(parent)?.sync_all()?;
    Ok((path, about))
}

pub(crate) fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn create_private_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

/// Writes and syncs all files of a copy in the directory `draft`. Decoding stops at the first part that cannot be
/// decoded in full, and `about.not_decoded` then says why.
fn write_draft(draft: &Path, about: &mut About, parts: Vec<Part>, tool: &Path) -> io::Result<()> {
    create_private_dir(draft)?;

    for part in parts {
        let Some(name) = part.file.file_name() else {
            return Err(io::Error::other("the binlog path has no file name"));
        };

        let key = part.key_file.as_deref().map(Key::read_or_create).transpose()?;
        let raw_path = encrypted::name(&draft.join(name), key.as_ref());
        let output = Output::new(create_private_file(&raw_path)?, key.as_ref())?;
        let never_cancelled = || false;
        excerpt(part.source, part.head, &part.ranges, output, &never_cancelled)?;

        if key.is_none() && about.not_decoded.is_none() {
            let mut text_name = name.to_owned();
            text_name.push(".txt");
            about.not_decoded = decode(&raw_path, &draft.join(text_name), tool)?;
        }
    }

    let mut about_file = create_private_file(&draft.join("about.json"))?;
    about_file.write_all(&serde_json::to_vec_pretty(about)?)?;
    about_file.sync_all()?;

    File::open(draft)?.sync_all()
}

/// Decodes row events into pseudo-SQL. Returns the reason if the text is missing or incomplete.
///
/// # Errors
/// An I/O error on the copy's file system, which fails the whole copy.
fn decode(raw: &Path, text: &Path, tool: &Path) -> io::Result<Option<Message>> {
    let hint = format!("run {TOOL} on the copy");

    // The tool holds each event in memory, beside a running mysqld.
    if fs::metadata(raw)?.len() > MAX_DECODE_BYTES {
        let reason = Message::new("the copy is too large to decode automatically");
        return Ok(Some(reason.with_hint(hint)));
    }

    let mut child = match spawn_tool(&mut decode_command(raw, tool)) {
        Ok(child) => child,
        // Not an error: the raw copy is intact.
        Err(error) => {
            let reason = error.map_text(|why| format!("the copy was not decoded ({why})"));
            return Ok(Some(reason.with_hint(hint)));
        }
    };

    // After EOF the tool may still be exiting, and killing it would look like a failure.
    let saved = save_output(&mut child, text);
    if !matches!(saved, Ok(SavedOutput::Complete)) {
        let _ = child.kill();
    }
    let status = child.wait()?;

    let reason = match saved? {
        SavedOutput::Complete if status.success() => return Ok(None),
        SavedOutput::Complete => format!("{TOOL} failed with {status}"),
        SavedOutput::Truncated => format!("the decoded text is truncated after {MAX_DECODE_BYTES} bytes"),
    };
    Ok(Some(Message::new(reason)))
}

/// Returns the command that prints the binary log `raw` as text.
fn decode_command(raw: &Path, tool: &Path) -> Command {
    let mut command = Command::new(tool);
    command.args(["--no-defaults", "--verbose", "--base64-output=DECODE-ROWS"]);

    // The tool extracts the files of `LOAD DATA` statements, by default into /tmp.
    let copy_directory = raw.with_file_name("");
    command.arg("--local-load").arg(copy_directory);

    command.arg("--").arg(raw);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    command
}

fn spawn_tool(command: &mut Command) -> Result<Child, Message> {
    command.spawn().map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => Message::new(format!("{TOOL} is not on the PATH")),
        _ => Message::new(error.to_string()),
    })
}

/// How much of the tool's output was saved.
enum SavedOutput {
    Complete,
    Truncated,
}

/// Saves up to [`MAX_DECODE_BYTES`] of the tool's output at `path`.
fn save_output(child: &mut Child, path: &Path) -> io::Result<SavedOutput> {
    let Some(mut output) = child.stdout.take() else {
        return Err(io::Error::other("the tool's output is not piped"));
    };

    let mut file = create_private_file(path)?;
    io::copy(&mut output.by_ref().take(MAX_DECODE_BYTES), &mut file)?;
    file.sync_all()?;

    let has_more = output.read(&mut [0])? > 0;
    if has_more {
        Ok(SavedOutput::Truncated)
    } else {
        Ok(SavedOutput::Complete)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::os::mysqld::datadir::FLAGS;

    const UUID: &str = "3e11fa47-71ca-11e1-9e33-c80aa9429562";

    fn about(extra: &str) -> About {
        About {
            server_uuid: UUID.into(),
            extra: extra.parse().unwrap(),
            primary: Some("db2".into()),
            epoch: 8,
            unacknowledged: GtidSet::new(),
            why: "because".into(),
            cut: None,
            not_decoded: Some("not tried".into()),
        }
    }

    fn part(dir: &Path) -> Part {
        let file = dir.join("binlog.000001");
        fs::write(&file, (0..100).map(|byte| byte | 1).collect::<Vec<u8>>()).unwrap();
        Part {
            source: Box::new(File::open(&file).unwrap()),
            key_file: None,
            file,
            head: 30,
            ranges: vec![(40, 50), (70, 90)],
        }
    }

    #[test]
    fn copies_are_private_reused_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        for number in 1..=23 {
            let extra = format!("{UUID}:{number}");
            save(
                dir.path(),
                &format!("{number:03}"),
                about(&extra),
                vec![part(dir.path())],
                TOOL.as_ref(),
            )
            .unwrap();
        }
        assert_eq!(archives(dir.path()).unwrap().len(), 23);
        let set = |number| format!("{UUID}:{number}").parse().unwrap();
        let (path, found) = existing(dir.path(), UUID, &set(23)).unwrap();
        assert_eq!(
            (path.file_name().unwrap().to_str(), &found),
            (Some("023"), &about(&format!("{UUID}:23")))
        );
        assert!(existing(dir.path(), "another", &set(23)).is_none());
        let bytes = fs::read(dir.path().join("binlog.000001")).unwrap();
        let mut expected = [&bytes[..30], &bytes[40..50], &bytes[70..90]].concat();
        expected[FLAGS] &= !1;
        let raw = path.join("binlog.000001");
        assert_eq!(fs::read(&raw).unwrap(), expected);
        for (path, mode) in [(&raw, 0o600), (&path.join("about.json"), 0o600), (&path, 0o700)] {
            assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, mode);
        }
    }

    #[test]
    fn copy_reports_a_missing_mysqlbinlog() {
        let dir = tempfile::tempdir().unwrap();
        let about = About {
            not_decoded: None,
            ..about(&format!("{UUID}:1"))
        };
        let (_, saved) = save(dir.path(), "1", about, vec![part(dir.path())], "no-such-tool".as_ref()).unwrap();
        assert!(
            saved
                .not_decoded
                .unwrap()
                .to_string()
                .contains("(mysqlbinlog is not on the PATH)")
        );
    }

    #[test]
    fn failed_copy_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let extra = format!("{UUID}:1");
        let beyond_the_end = Part {
            ranges: vec![(40, 500)],
            ..part(dir.path())
        };
        assert!(save(dir.path(), "1", about(&extra), vec![beyond_the_end], TOOL.as_ref()).is_err());
        assert_eq!(archives(dir.path()).unwrap(), Vec::<PathBuf>::new());
        fs::create_dir_all(dir.path().join("diverged/0.new")).unwrap();
        save(dir.path(), "1", about(&extra), vec![part(dir.path())], TOOL.as_ref()).unwrap();
        assert_eq!(archives(dir.path()).unwrap(), [dir.path().join("diverged/1")]);
    }
}
