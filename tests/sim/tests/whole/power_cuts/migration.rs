//! Interrupts the conversion of every stored fixture after each of its disk operations.

use crate::volume::{Contents, DATA_DIR, Mount, Volume};
use dcache_protocol::{Incarnation, NodeId};
use dcache_sim::random::Random;
use dcache_storage::Directory;
use dcache_storage::directory::Owners;
use dcache_storage::manifest::Manifest;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Returns the paths of all files below `dir`.
fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths =
        std::fs::read_dir(dir).expect("the fixtures are readable").map(|entry| entry.expect("it exists").path());

    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

fn owners_in(dir: &Path) -> Owners {
    let bytes = std::fs::read(dir.join("node.json")).expect("the fixture has an identity");
    let identity: serde_json::Value = serde_json::from_slice(&bytes).expect("it is valid");

    Owners {
        node: serde_json::from_value::<NodeId>(identity["id"].clone()).expect("it has an ID"),
        cluster: serde_json::from_value(identity["cluster"]["clusterId"].clone()).expect("it is an ID or null"),
        earlier_process: serde_json::from_value::<Option<Incarnation>>(identity["incarnation"].clone()).expect("valid"),
    }
}

/// Opens the store. Returns its manifest without the serial numbers, and the contents of its files.
fn open(volume: &Arc<Mutex<Volume>>, owners: Owners) -> (Manifest, Vec<Vec<u8>>) {
    let dir = Directory::open(Mount::attach(volume), DATA_DIR.as_ref(), owners);
    assert_eq!(dir.unread(), None);
    dir.collect_garbage().expect("the disk works");

    let mut manifest = dir.manifest(Manifest::clone);
    manifest.entries.retain(|entry| {
        assert_eq!(entry.fault, None);
        entry.file.iter_mut().for_each(|file| file.name.serial = 0);
        true
    });

    let mut contents = volume.lock().contents();
    contents.retain(|path, _| path.file_stem().is_some_and(|stem| stem != "manifest"));
    (manifest, contents.into_values().collect())
}

#[test]
fn interrupted_conversion_gives_the_same_store() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fixtures");
    let identities = files_below(&fixtures).into_iter().filter(|path| path.ends_with("node.json"));
    let dirs = identities.filter_map(|path| Some(path.parent()?.to_owned()));
    let earlier: Vec<PathBuf> =
        dirs.filter(|dir| dir.join("store").exists() && !dir.join("store/manifest.1").exists()).collect();
    assert!(earlier.len() > 20);

    for dir in earlier {
        let owners = owners_in(&dir);
        let read = |path: PathBuf| {
            let name = Path::new(DATA_DIR).join(path.strip_prefix(&dir).expect("it is below"));
            (name, std::fs::read(path).expect("the fixture is readable"))
        };
        let contents: Contents = files_below(&dir).into_iter().map(read).collect();

        let copy = || {
            let volume = Arc::<Mutex<Volume>>::default();
            volume.lock().restore(contents.clone());
            volume
        };
        let expected = open(&copy(), owners);

        for operations in 0.. {
            let volume = copy();
            let disk = Mount::attach(&volume);
            volume.lock().changes_left = Some(operations);
            let is_converted = Directory::open(disk, DATA_DIR.as_ref(), owners).unread().is_none();

            if operations % 2 == 0 {
                volume.lock().lose_power_unordered(&mut Random::new(operations));
            }
            assert!(open(&volume, owners) == expected, "{}, cut after {operations}", dir.display());

            if is_converted {
                break;
            }
        }
    }
}
