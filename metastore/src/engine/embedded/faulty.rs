//! An in-memory directory for tests, with injected errors, torn writes and power loss.
//!
//! Each file has the contents that a reader sees and those that would survive a power cut; a sync
//! makes them equal. [`FaultyDisk::power_cut`] returns the directory as the next boot would find
//! it, and leaves the original to the "dead" process. Only [`FaultyDisk::set_room`] limits its
//! size.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::super::memory::Gate;
use super::files::{File, Files, Lock};

/// Which unsynced data survives a power cut.
#[derive(Clone, Copy, Debug)]
pub enum Survival {
    /// None, and no unsynced directory changes either.
    Nothing,
    /// All of it, as when only the process dies.
    Everything,
    /// This many bytes, in write order, and all directory changes.
    Bytes(usize),
    /// A random subset of 512-byte sectors and a random prefix of the directory changes, chosen by
    /// this seed.
    Sectors(u64),
}

/// The operation that a fault applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum On {
    /// Reading a file.
    Read,
    /// Writing to a file. Half of the bytes are written.
    Write,
    /// Syncing a file. The data stays readable, but is lost in a power cut.
    Sync,
    /// Creating a file.
    Create,
    /// Renaming a file, matched by its old name.
    Rename,
    /// Syncing the directory, matched by the empty name.
    SyncNames,
}

/// Called with the directory after each step that changes it.
pub type Observer = Arc<dyn Fn(&FaultyDisk) + Send + Sync>;

/// An in-memory [`Files`]. Clones share the directory.
#[derive(Clone, Default)]
pub struct FaultyDisk(Arc<Mutex<Disk>>);

impl fmt::Debug for FaultyDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FaultyDisk").field(&self.names()).finish()
    }
}

#[derive(Default)]
struct Disk {
    files: Vec<Content>,
    names: BTreeMap<String, usize>,
    durable_names: BTreeMap<String, usize>,
    /// Directory changes since the last directory sync.
    changes: Vec<Change>,
    faults: Vec<Fault>,
    holds: Vec<Hold>,
    /// The limit on the total size of all named files.
    capacity: Option<usize>,
    locked: BTreeSet<usize>,
    observer: Option<Observer>,
    salts: u32,
    syncs: usize,
}

#[derive(Clone, Default)]
struct Content {
    visible: Vec<u8>,
    durable: Vec<u8>,
    /// Unsynced writes.
    pending: Vec<Pending>,
}

#[derive(Clone)]
enum Pending {
    Write(usize, Vec<u8>),
    Length(usize),
}

#[derive(Clone)]
enum Change {
    Set(String, usize),
    Rename(String, String),
    Remove(String),
}

struct Fault {
    on: On,
    name_has: String,
    /// How many matching operations succeed first.
    skip: usize,
    kind: io::ErrorKind,
}

/// The next matching operation waits at this gate.
struct Hold {
    on: On,
    name_has: String,
    gate: Gate,
}

impl FaultyDisk {
    /// An empty directory.
    #[must_use]
    pub fn new() -> Self {
        FaultyDisk::default()
    }

    /// Makes one operation of this kind fail on a file whose name contains `name_has`, after `skip`
    /// have succeeded.
    pub fn fail(&self, on: On, name_has: &str, skip: usize, kind: io::ErrorKind) {
        self.0.lock().faults.push(Fault {
            on,
            name_has: name_has.to_owned(),
            skip,
            kind,
        });
    }

    /// Makes the next matching operation wait at `gate`.
    pub fn hold(&self, on: On, name_has: &str, gate: &Gate) {
        let hold = Hold {
            on,
            name_has: name_has.to_owned(),
            gate: gate.clone(),
        };
        self.0.lock().holds.push(hold);
    }

    /// Sets or removes the observer of changes.
    pub fn observe(&self, observer: Option<Observer>) {
        self.0.lock().observer = observer;
    }

    /// Limits the total size of all files.
    pub fn set_room(&self, bytes: Option<usize>) {
        self.0.lock().capacity = bytes;
    }

    /// The number of file syncs so far.
    #[must_use]
    pub fn syncs(&self) -> usize {
        self.0.lock().syncs
    }

    /// The names of the files.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.0.lock().names.keys().cloned().collect()
    }

    /// The file's contents as a reader sees them.
    #[must_use]
    pub fn content(&self, name: &str) -> Option<Vec<u8>> {
        let disk = self.0.lock();
        let file = disk.files.get(*disk.names.get(name)?)?;
        Some(file.visible.clone())
    }

    /// Durably creates or replaces a file.
    pub fn put(&self, name: &str, content: Vec<u8>) {
        let mut disk = self.0.lock();
        let index = disk.files.len();
        disk.files.push(Content {
            visible: content.clone(),
            durable: content,
            pending: Vec::new(),
        });
        disk.names.insert(name.to_owned(), index);
        disk.durable_names.insert(name.to_owned(), index);
    }

    /// Durably changes a file's contents, also for open handles.
    pub fn overwrite(&self, name: &str, content: Vec<u8>) {
        let mut disk = self.0.lock();
        let index = disk.names.get(name).copied();
        if let Some(file) = index.and_then(|index| disk.files.get_mut(index)) {
            file.durable.clone_from(&content);
            file.visible = content;
            file.pending.clear();
        }
    }

    /// Durably removes a file.
    pub fn take_away(&self, name: &str) {
        let mut disk = self.0.lock();
        disk.names.remove(name);
        disk.durable_names.remove(name);
    }

    /// Returns the directory as it would be after a power cut now.
    #[must_use]
    pub fn power_cut(&self, survival: Survival) -> FaultyDisk {
        let disk = self.0.lock();
        let mut random = SplitMix(match survival {
            Survival::Sectors(seed) => seed,
            _ => 0,
        });
        let mut names = disk.durable_names.clone();
        let survivors = match survival {
            Survival::Nothing => 0,
            Survival::Everything | Survival::Bytes(_) => disk.changes.len(),
            Survival::Sectors(_) => random.below(disk.changes.len() + 1),
        };
        for change in disk.changes.iter().take(survivors) {
            change.apply(&mut names);
        }
        let mut left = match survival {
            Survival::Bytes(bytes) => bytes,
            _ => usize::MAX,
        };
        let after = FaultyDisk::new();
        for (name, index) in names {
            let Some(file) = disk.files.get(index) else {
                continue;
            };
            let content = match survival {
                Survival::Nothing => file.durable.clone(),
                Survival::Everything | Survival::Bytes(_) => file.first(&mut left),
                Survival::Sectors(_) => file.sectors(&mut random),
            };
            after.put(&name, content);
        }
        after
    }

    fn check(&self, on: On, name: &str) -> io::Result<()> {
        let mut disk = self.0.lock();
        let is_held = |hold: &Hold| hold.on == on && name.contains(&hold.name_has);
        if let Some(index) = disk.holds.iter().position(is_held) {
            let Hold { gate, .. } = disk.holds.remove(index);
            drop(disk);
            // Wait without the lock, so that the test can use the disk meanwhile.
            gate.pass();
            disk = self.0.lock();
        }
        let matches = |fault: &Fault| fault.on == on && name.contains(&fault.name_has);
        let Some(index) = disk.faults.iter().position(matches) else {
            return Ok(());
        };
        match disk.faults.get_mut(index) {
            Some(fault) if fault.skip > 0 => {
                fault.skip -= 1;
                Ok(())
            }
            _ => Err(disk.faults.remove(index).kind.into()),
        }
    }

    /// Calls the observer.
    fn changed(&self) {
        let observer = self.0.lock().observer.clone();
        if let Some(observer) = observer {
            observer(self);
        }
    }

    fn handle(&self, name: &str, index: usize) -> Box<FaultyFile> {
        Box::new(FaultyFile {
            disk: self.clone(),
            name: name.to_owned(),
            index,
            is_lock: false,
        })
    }
}

impl Files for FaultyDisk {
    fn place(&self) -> &Path {
        Path::new("/faulty")
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.names())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        let index = self.0.lock().names.get(name).copied();
        Ok(self.handle(name, index.ok_or(io::ErrorKind::NotFound)?))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        self.check(On::Create, name)?;
        let mut disk = self.0.lock();
        let index = disk.files.len();
        disk.files.push(Content::default());
        disk.change(Change::Set(name.to_owned(), index));
        drop(disk);
        self.changed();
        Ok(self.handle(name, index))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check(On::Rename, from)?;
        let mut disk = self.0.lock();
        if !disk.names.contains_key(from) {
            return Err(io::ErrorKind::NotFound.into());
        }
        disk.change(Change::Rename(from.to_owned(), to.to_owned()));
        drop(disk);
        self.changed();
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut disk = self.0.lock();
        if !disk.names.contains_key(name) {
            return Err(io::ErrorKind::NotFound.into());
        }
        disk.change(Change::Remove(name.to_owned()));
        drop(disk);
        self.changed();
        Ok(())
    }

    fn sync_names(&self) -> io::Result<()> {
        self.check(On::SyncNames, "")?;
        let mut disk = self.0.lock();
        disk.durable_names = disk.names.clone();
        disk.changes.clear();
        drop(disk);
        self.changed();
        Ok(())
    }

    fn lock(&self, name: &str) -> io::Result<Option<Box<dyn Lock>>> {
        let known = self.0.lock().names.get(name).copied();
        let index = match known {
            Some(index) => index,
            None => {
                self.create(name)?;
                let made = self.0.lock().names.get(name).copied();
                made.ok_or(io::ErrorKind::NotFound)?
            }
        };
        if !self.0.lock().locked.insert(index) {
            return Ok(None);
        }
        let mut file = self.handle(name, index);
        file.is_lock = true;
        Ok(Some(file))
    }

    fn salt(&self) -> u32 {
        let mut disk = self.0.lock();
        disk.salts += 1;
        disk.salts.wrapping_mul(0x9E37_79B9)
    }
}

impl Disk {
    fn change(&mut self, change: Change) {
        change.apply(&mut self.names);
        self.changes.push(change);
    }

    fn used(&self) -> usize {
        let files = self
            .names
            .values()
            .filter_map(|index| self.files.get(*index));
        files.map(|file| file.visible.len()).sum()
    }
}

impl Change {
    fn apply(&self, names: &mut BTreeMap<String, usize>) {
        match self {
            Change::Set(name, index) => {
                names.insert(name.clone(), *index);
            }
            Change::Rename(from, to) => {
                if let Some(index) = names.remove(from) {
                    names.insert(to.clone(), index);
                }
            }
            Change::Remove(name) => {
                names.remove(name);
            }
        }
    }
}

impl Content {
    fn first(&self, left: &mut usize) -> Vec<u8> {
        let mut content = self.durable.clone();
        for pending in &self.pending {
            match pending {
                Pending::Write(offset, bytes) => {
                    let count = bytes.len().min(*left);
                    write(
                        &mut content,
                        *offset,
                        bytes.get(..count).unwrap_or_default(),
                    );
                    *left -= count;
                }
                Pending::Length(length) => content.resize(*length, 0),
            }
        }
        content
    }

    fn sectors(&self, random: &mut SplitMix) -> Vec<u8> {
        const SECTOR: usize = 512;
        let mut content = self.durable.clone();
        for pending in &self.pending {
            match pending {
                Pending::Write(offset, bytes) => {
                    let mut at = *offset;
                    let mut rest = bytes.as_slice();
                    while !rest.is_empty() {
                        let count = (SECTOR - at % SECTOR).min(rest.len());
                        let (sector, later) = rest.split_at(count);
                        if random.below(2) == 0 {
                            write(&mut content, at, sector);
                        }
                        at += count;
                        rest = later;
                    }
                }
                Pending::Length(length) if random.below(2) == 0 => content.resize(*length, 0),
                Pending::Length(_) => {}
            }
        }
        content
    }
}

fn write(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if content.len() < end {
        content.resize(end, 0);
    }
    if let Some(place) = content.get_mut(offset..end) {
        place.copy_from_slice(bytes);
    }
}

/// SplitMix64, a small deterministic random number generator.
struct SplitMix(u64);

impl SplitMix {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        let draw = (mixed ^ (mixed >> 31)) % (limit.max(1) as u64);
        usize::try_from(draw).unwrap_or(0)
    }
}

struct FaultyFile {
    disk: FaultyDisk,
    name: String,
    index: usize,
    is_lock: bool,
}

impl FaultyFile {
    fn with<T>(&self, act: impl FnOnce(&mut Content) -> T) -> io::Result<T> {
        let mut disk = self.disk.0.lock();
        let file = disk
            .files
            .get_mut(self.index)
            .ok_or(io::ErrorKind::NotFound)?;
        Ok(act(file))
    }

    /// The file's current name, or the one it was opened by if it has been removed.
    fn name(&self) -> String {
        let disk = self.disk.0.lock();
        let mut names = disk.names.iter();
        let current = names.find(|(_, index)| **index == self.index);
        current.map_or_else(|| self.name.clone(), |(name, _)| name.clone())
    }

    /// Fails if growing the file to `end` would exceed the size limit.
    fn check_capacity(&self, end: usize) -> io::Result<()> {
        let disk = self.disk.0.lock();
        let length = disk
            .files
            .get(self.index)
            .map_or(0, |file| file.visible.len());
        let growth = end.saturating_sub(length);
        match disk.capacity {
            Some(capacity) if growth > 0 && disk.used() + growth > capacity => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }
}

impl File for FaultyFile {
    fn len(&self) -> io::Result<u64> {
        self.with(|file| file.visible.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.disk.check(On::Read, &self.name())?;
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        self.with(|file| {
            let rest = file.visible.get(offset..).unwrap_or_default();
            let count = rest.len().min(buffer.len());
            if let (Some(to), Some(from)) = (buffer.get_mut(..count), rest.get(..count)) {
                to.copy_from_slice(from);
            }
            count
        })
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let fault = self.disk.check(On::Write, &self.name());
        let count = if fault.is_err() {
            bytes.len() / 2
        } else {
            bytes.len()
        };
        let bytes = bytes.get(..count).unwrap_or_default();
        self.check_capacity(offset + bytes.len())?;
        self.with(|file| {
            write(&mut file.visible, offset, bytes);
            file.pending.push(Pending::Write(offset, bytes.to_vec()));
        })?;
        self.disk.changed();
        fault
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        let bytes = usize::try_from(bytes).map_err(io::Error::other)?;
        self.check_capacity(bytes)?;
        self.with(|file| {
            if file.visible.len() < bytes {
                file.visible.resize(bytes, 0);
                file.pending.push(Pending::Length(bytes));
            }
        })?;
        self.disk.changed();
        Ok(())
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        let bytes = usize::try_from(bytes).map_err(io::Error::other)?;
        self.with(|file| {
            file.visible.resize(bytes, 0);
            file.pending.push(Pending::Length(bytes));
        })?;
        self.disk.changed();
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let fault = self.disk.check(On::Sync, &self.name());
        self.disk.0.lock().syncs += 1;
        self.with(|file| {
            if fault.is_ok() && !file.pending.is_empty() {
                file.durable = file.first(&mut { usize::MAX });
            }
            // As on Linux, a failed sync still marks the pages clean, so they are never written.
            file.pending.clear();
        })?;
        self.disk.changed();
        fault
    }

    fn has_link(&self) -> io::Result<bool> {
        let disk = self.disk.0.lock();
        Ok(disk.names.values().any(|index| *index == self.index))
    }
}

impl Lock for FaultyFile {
    fn is_current(&self) -> io::Result<bool> {
        Ok(self.disk.0.lock().names.get(&self.name) == Some(&self.index))
    }
}

impl Drop for FaultyFile {
    fn drop(&mut self) {
        if self.is_lock {
            self.disk.0.lock().locked.remove(&self.index);
        }
    }
}
