//! Encrypts the data that we save from a server which keeps it encrypted (`docs/reference/state-files.md`).
//!
//! A file is [`MAGIC`], a random salt, and chunks sealed with AES-256-GCM. HKDF gives each file its own key, so the
//! chunk's number can be the nonce. Only the last chunk is short, possibly empty, which reveals a truncation.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Cursor, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use base64::prelude::{BASE64_STANDARD, Engine};

use super::private;

const MAGIC: &[u8; 8] = b"mysqlha1";
const SALT_BYTES: usize = 32;
const CHUNK_BYTES: usize = 64 << 10;
/// The fewest characters of a key. It is not stretched, so it must be random.
const MIN_KEY_LENGTH: usize = 32;
const MAX_KEY_FILE_BYTES: u64 = 4096;

/// The secret from which the keys of the files are derived. Has no `Debug`.
pub struct Key(String);

impl Key {
    /// Returns a new key, which exists only in this process.
    pub(crate) fn generate() -> io::Result<Self> {
        Ok(Self(BASE64_STANDARD.encode(random()?)))
    }

    /// Reads the key in the text file at `path`.
    ///
    /// # Errors
    /// The file is unreadable, or too short.
    pub fn read(path: &Path) -> io::Result<Self> {
        let text = io::read_to_string(File::open(path)?.take(MAX_KEY_FILE_BYTES))?;
        let secret = text.trim_start_matches('\u{feff}').trim();
        if secret.len() < MIN_KEY_LENGTH {
            return Err(io::Error::other(format!(
                "the key has fewer than {MIN_KEY_LENGTH} characters"
            )));
        }
        Ok(Self(secret.to_owned()))
    }

    /// Like [`Self::read`], but first creates a missing file. The error names the file and its setting.
    pub(crate) fn read_or_create(path: &Path) -> io::Result<Self> {
        let created = if path.exists() {
            Ok(())
        } else {
            Self::generate()?.store(path)
        };

        created.and_then(|()| Self::read(path)).map_err(|error| {
            io::Error::other(format!(
                "cannot use the key {} (archive_key_file): {error}",
                path.display()
            ))
        })
    }

    /// Durably writes the key, unless another process has written one first.
    fn store(&self, path: &Path) -> io::Result<()> {
        let directory = path.parent().unwrap_or(path);
        private::create_dir(directory)?;

        let draft = path.with_added_extension(u64::from_le_bytes(random()?.as_chunks().0[0]).to_string());
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&draft)?;
        let linked = writeln!(file, "{}", self.0)
            .and_then(|()| file.sync_all())
            .and_then(|()| fs::hard_link(&draft, path));
        fs::remove_file(&draft)?;

        if !path.exists() {
            linked?;
        }
        for changed in directory.ancestors().take(2) {
            File::open(changed)?.sync_all()?;
        }
        Ok(())
    }
}

fn random() -> io::Result<[u8; SALT_BYTES]> {
    let mut bytes = [0; SALT_BYTES];
    aws_lc_rs::rand::fill(&mut bytes).map_err(io::Error::other)?;
    Ok(bytes)
}

/// Returns the name for an archive that is written with `key`: `path`, with `.enc` if there is one.
pub(crate) fn name(path: &Path, key: Option<&Key>) -> PathBuf {
    match key {
        Some(_) => path.with_added_extension("enc"),
        None => path.to_owned(),
    }
}

/// The key of one file, and the number of its next chunk.
struct Cipher {
    key: LessSafeKey,
    next_chunk: u64,
}

impl Cipher {
    fn new(key: &Key, salt: &[u8]) -> io::Result<Self> {
        let secret = Salt::new(HKDF_SHA256, salt).extract(key.0.as_bytes());
        let material = secret.expand(&[MAGIC], &AES_256_GCM).map_err(io::Error::other)?;
        Ok(Self {
            key: LessSafeKey::new(material.into()),
            next_chunk: 0,
        })
    }

    fn next_nonce(&mut self) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[..size_of::<u64>()].copy_from_slice(&self.next_chunk.to_le_bytes());
        self.next_chunk += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

/// Writes a file, encrypted or not. It is incomplete until [`Self::finish`].
pub(crate) struct Output {
    file: File,
    cipher: Option<Cipher>,
    chunk: Vec<u8>,
}

impl Output {
    pub(crate) fn new(mut file: File, key: Option<&Key>) -> io::Result<Self> {
        let mut cipher = None;
        if let Some(key) = key {
            let salt = random()?;
            file.write_all(MAGIC)?;
            file.write_all(&salt)?;
            cipher = Some(Cipher::new(key, &salt)?);
        }

        Ok(Self {
            file,
            cipher,
            chunk: Vec::with_capacity(CHUNK_BYTES + MAX_TAG_LEN),
        })
    }

    /// Syncs the chunks that are complete, so that little is left for [`Self::finish`].
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Writes the last chunk, and returns the file, which is not synced yet.
    pub(crate) fn finish(mut self) -> io::Result<File> {
        self.write_chunk()?;
        Ok(self.file)
    }

    fn write_chunk(&mut self) -> io::Result<()> {
        if let Some(cipher) = &mut self.cipher {
            let nonce = cipher.next_nonce();
            let sealed = cipher
                .key
                .seal_in_place_append_tag(nonce, Aad::empty(), &mut self.chunk);
            sealed.map_err(io::Error::other)?;
        }

        let written = self.file.write_all(&self.chunk);
        self.chunk.clear();
        written
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..count]);
        if self.chunk.len() == CHUNK_BYTES {
            self.write_chunk()?;
        }
        Ok(count)
    }

    /// Does nothing, because a short chunk would end the file.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads an encrypted file. It returns only bytes that are authentic.
pub struct Decrypted<R> {
    input: R,
    cipher: Cipher,
    chunk: Cursor<Vec<u8>>,
    is_last_chunk: bool,
}

impl<R: Read> Decrypted<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// `input` is unreadable, or we have not encrypted it.
    pub fn new(mut input: R, key: &Key) -> io::Result<Self> {
        let mut header = Vec::new();
        (&mut input)
            .take((MAGIC.len() + SALT_BYTES) as u64)
            .read_to_end(&mut header)?;
        let Some(salt) = header.strip_prefix(MAGIC) else {
            return Err(io::Error::other("mysql-ha-agent has not encrypted this file"));
        };

        Ok(Self {
            cipher: Cipher::new(key, salt)?,
            input,
            chunk: Cursor::default(),
            is_last_chunk: false,
        })
    }

    fn read_chunk(&mut self) -> io::Result<()> {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES + MAX_TAG_LEN);
        (&mut self.input)
            .take((CHUNK_BYTES + MAX_TAG_LEN) as u64)
            .read_to_end(&mut chunk)?;

        let why = match self.cipher.next_chunk {
            0 => "the file has another key, or is damaged",
            _ => "the rest of the file is damaged or missing",
        };
        let nonce = self.cipher.next_nonce();
        let opened = self.cipher.key.open_in_place(nonce, Aad::empty(), &mut chunk);
        let length = opened
            .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, why))?
            .len();

        chunk.truncate(length);
        self.is_last_chunk = length < CHUNK_BYTES;
        self.chunk = Cursor::new(chunk);
        Ok(())
    }
}

impl<R: Read> Read for Decrypted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let is_used_up = self.chunk.position() == self.chunk.get_ref().len() as u64;
        if is_used_up && !self.is_last_chunk {
            self.read_chunk()?;
        }
        self.chunk.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Seek;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn encrypt(bytes: &[u8], key: &Key) -> Vec<u8> {
        let mut output = Output::new(tempfile::tempfile().unwrap(), Some(key)).unwrap();
        output.write_all(bytes).unwrap();
        let mut file = output.finish().unwrap();

        let mut sealed = Vec::new();
        file.rewind().unwrap();
        file.read_to_end(&mut sealed).unwrap();
        sealed
    }

    fn decrypt(sealed: &[u8], key: &Key) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        Decrypted::new(sealed, key)?.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    #[test]
    fn every_length_comes_back_and_only_with_its_key() {
        let [key, other] = [(); 2].map(|()| Key::generate().unwrap());
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES] {
            let bytes = Vec::from_iter(b"canary".iter().copied().cycle().take(length));
            let sealed = encrypt(&bytes, &key);

            assert_eq!(decrypt(&sealed, &key).unwrap(), bytes);
            assert!(decrypt(&sealed, &other).is_err());
            assert!(!sealed.windows(6).any(|window| window == b"canary"));
            assert_ne!(sealed, encrypt(&bytes, &key));
        }
    }

    #[test]
    fn a_changed_file_is_an_error() {
        let key = Key::generate().unwrap();
        let sealed = encrypt(&vec![7; 2 * CHUNK_BYTES], &key);
        let (header, chunk) = (MAGIC.len() + SALT_BYTES, CHUNK_BYTES + MAX_TAG_LEN);

        for length in [0, 9, header, header + chunk, header + 2 * chunk, sealed.len() - 1] {
            assert!(decrypt(&sealed[..length], &key).is_err(), "{length} bytes");
        }
        assert!(decrypt(&[&sealed[..], b"\n"].concat(), &key).is_err());

        let mut swapped = sealed.clone();
        swapped[header..header + 2 * chunk].rotate_left(chunk);
        assert!(decrypt(&swapped, &key).is_err());
    }

    /// Node.js has written this file from the description of the format.
    #[test]
    fn the_first_format_stays_readable() {
        let sealed = BASE64_STANDARD
            .decode("bXlzcWxoYTEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAXWus4EiRU6XMJP0CSIPavY8CKxrC+LHfeuMZw==")
            .unwrap();
        assert_eq!(decrypt(&sealed, &Key("k".repeat(32))).unwrap(), b"a saved row");
    }

    #[test]
    fn a_key_is_created_once_and_survives_an_editor() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("keys/archive.key");
        let key = Key::read_or_create(&path).unwrap();
        Key::generate().unwrap().store(&path).unwrap();

        assert_eq!(Key::read_or_create(&path).unwrap().0, key.0);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);

        fs::write(&path, format!("\u{feff}{}\r\n\r\n", key.0)).unwrap();
        assert_eq!(Key::read(&path).unwrap().0, key.0);
        fs::write(&path, "").unwrap();
        assert!(Key::read_or_create(&path).is_err());
    }
}
