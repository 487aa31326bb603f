//! The ways in which a backup is taken and kept.

use std::time::Duration;

use fixtures::rng::Rng;
use mysql_async::prelude::Queryable;
use support::Host;

use crate::hosts::shell;

/// The variations that lose nothing, each with its options.
const HARMLESS: [(&str, &str); 7] = [
    ("flush", "--flush-privileges"),
    ("hex", "--hex-blob"),
    ("rowwise", "--skip-extended-insert --complete-insert"),
    ("replace", "--replace --order-by-primary"),
    ("crlf", ""),
    ("bom", ""),
    ("warning", ""),
];

/// The variations that may lose something. The last of two options counts.
const LOSSY: [(&str, &str); 7] = [
    ("utf8", "--default-character-set=utf8"),
    ("latin1", "--default-character-set=latin1"),
    ("localtime", "--skip-tz-utc"),
    ("unlocked", "--skip-single-transaction --skip-lock-tables"),
    ("noroutines", "--skip-routines"),
    ("noevents", "--skip-events"),
    ("notriggers", "--skip-triggers"),
];

/// A kind of backup with its variations, such as `gzip+crlf+utf8`.
#[derive(Clone, Copy)]
pub(super) struct Backup<'a>(pub &'a str);

impl Backup<'_> {
    pub(super) fn draw(rng: &mut Rng) -> String {
        let mut parts = vec![["dump", "gzip", "pipe", "files"][rng.between(0, 4) as usize]];
        if parts[0] != "files" {
            parts.extend(
                HARMLESS
                    .iter()
                    .map(|(name, _)| *name)
                    .filter(|_| rng.between(0, 4) == 0),
            );
            parts.extend(LOSSY.iter().map(|(name, _)| *name).filter(|_| rng.between(0, 8) == 0));
        }
        parts.join("+")
    }

    pub(super) fn has(self, part: &str) -> bool {
        self.0.split('+').any(|name| name == part)
    }

    pub(super) fn has_lossy_option(self) -> bool {
        LOSSY.iter().any(|(name, _)| self.has(name))
    }

    /// Writes the backup of `host` to `../backup`, while `primary` adds rows to a table without a key.
    pub(super) async fn take(self, host: &Host, primary: &Host) {
        let mut conn = primary.connect(false).await.expect("the primary answers");
        let (stop, mut stopped) = tokio::sync::oneshot::channel::<()>();
        let inserts = tokio::spawn(async move {
            for id in 1000.. {
                let insert = format!("INSERT INTO gen.log (id) VALUES ({id})");
                conn.query_drop(insert).await.expect("the primary is writable");
                if tokio::time::timeout(Duration::from_millis(50), &mut stopped)
                    .await
                    .is_ok()
                {
                    break;
                }
            }
        });

        shell(host, &self.script());
        drop(stop);
        inserts.await.expect("the inserts succeed");
    }

    fn script(self) -> String {
        if self.has("files") {
            return "mysql -e \"CLONE LOCAL DATA DIRECTORY '$PWD/copy'\"; mv copy ../backup".to_owned();
        }

        let mut dump =
            "mysqldump --all-databases --routines --events --single-transaction --set-gtid-purged=ON".to_owned();
        // A log position needs a lock, which would make the dump consistent.
        if !self.has("unlocked") {
            dump += if self.has("gzip") {
                " --source-data=1"
            } else {
                " --source-data=2"
            };
        }
        for (_, options) in HARMLESS.iter().chain(&LOSSY).filter(|(name, _)| self.has(name)) {
            dump += &format!(" {options}");
        }

        let mut script = format!("set -o pipefail; {{ {dump}; }}");
        for (name, before) in [
            ("warning", r"mysqldump: [Warning] Using a password\n"),
            ("bom", r"\xef\xbb\xbf"),
        ] {
            if self.has(name) {
                script += &format!(" | {{ printf '{before}'; cat; }}");
            }
        }
        if self.has("crlf") {
            script += r" | LC_ALL=C sed 's/$/\r/'";
        }
        if self.has("gzip") {
            script += " | gzip";
        }
        script + " > ../backup"
    }
}
