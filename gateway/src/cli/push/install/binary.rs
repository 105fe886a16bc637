//! The binaries that a push can install, one for each architecture.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};

use super::InstallError;

/// The machine numbers of ELF, with the names that `uname -m` prints.
const ARCHITECTURES: [(u16, &str); 4] = [
    (0x3e, "x86_64"),
    (0xb7, "aarch64"),
    (0x15, "ppc64le"),
    (0xf3, "riscv64"),
];

/// It stays open, because this machine may be one of the hosts, and the push then replaces its path.
pub(super) struct Binary {
    file: File,
    pub(super) architecture: &'static str,
    /// SHA-256, as `sha256sum` prints it.
    pub(super) digest: String,
}

impl Binary {
    /// Those of `--binary`, and then this program, if that is one for Linux.
    pub(super) fn open_all(given: &[PathBuf]) -> Result<Vec<Self>, InstallError> {
        let open = |path: &Path| {
            Binary::open(path).map_err(|error| InstallError::Read(path.to_owned(), error))
        };
        let mut all: Vec<Binary> = Vec::new();
        for path in given {
            let binary = open(path)?.ok_or_else(|| InstallError::NotABinary(path.clone()))?;
            if all
                .iter()
                .any(|other| other.architecture == binary.architecture)
            {
                return Err(InstallError::SameArchitecture(binary.architecture));
            }
            all.push(binary);
        }
        if cfg!(target_os = "linux") {
            all.extend(open(Path::new("/proc/self/exe"))?);
        }
        Ok(all)
    }

    /// `None` unless it is an ELF file for a known architecture.
    fn open(path: &Path) -> io::Result<Option<Self>> {
        let file = File::open(path)?;
        let mut header = [0; 20];
        file.read_at(&mut header, 0)?;
        let [0x7f, b'E', b'L', b'F', .., low, high] = header else {
            return Ok(None);
        };
        let machine = u16::from_le_bytes([low, high]);
        let Some((_, architecture)) = ARCHITECTURES.into_iter().find(|(id, _)| *id == machine)
        else {
            return Ok(None);
        };
        Ok(Some(Binary {
            digest: digest_of(&file)?,
            file,
            architecture,
        }))
    }

    /// The whole file, as the input of a command.
    pub(super) fn contents(&self) -> io::Result<File> {
        let mut file = self.file.try_clone()?;
        file.rewind()?;
        Ok(file)
    }
}

fn digest_of(file: &File) -> io::Result<String> {
    let mut reader = BufReader::with_capacity(1 << 20, file);
    let mut hash = Sha256::new();
    loop {
        let chunk = reader.fill_buf()?;
        if chunk.is_empty() {
            return Ok(hex::encode(hash.finalize()));
        }
        hash.update(chunk);
        let length = chunk.len();
        reader.consume(length);
    }
}
