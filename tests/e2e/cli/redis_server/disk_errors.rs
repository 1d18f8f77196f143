//! File systems that refuse some calls, and damage that a crash leaves.

use super::saves::{store_dir, value};
use super::{command, start, start_command, stop};
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::fs;
use std::process::Command;

const OK: &str = "+OK\r\n";

/// Starts a server in which the C functions in `code` replace those of the C library.
#[cfg(target_os = "linux")]
fn start_with(home: &Home, code: &str, args: &[&str]) -> (Process, RespClient) {
    let headers = ["errno", "sys/stat", "sys/syscall", "unistd"].map(|name| format!("#include <{name}.h>\n"));
    let source = home.file("calls.c", headers.concat() + code);
    let library = source.with_extension("so");
    assert_eq!(run(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source])).code, 0);

    start_command(home, command(home, args).env("LD_PRELOAD", library))
}

#[test]
#[cfg(target_os = "linux")]
fn saves_need_neither_chmod_nor_directory_syncs() {
    let code = "
        int chmod(const char *path, mode_t mode) { errno = EPERM; return -1; }
        int fchmod(int fd, mode_t mode) { errno = EPERM; return -1; }
        int fsync(int fd) {
            struct stat status;
            if (fstat(fd, &status) == 0 && S_ISDIR(status.st_mode)) { errno = EINVAL; return -1; }
            return syscall(SYS_fsync, fd);
        }";
    let home = Home::new();

    let (server, mut client) = start_with(&home, code, &["--appendonly", "yes"]);
    assert_eq!([client.request(&["SET", "key", "saved"]), client.request(&["SAVE"])], [OK, OK]);
    stop(server);

    assert_eq!(value(&mut start_with(&home, code, &["--appendonly", "yes"]).1).as_deref(), Some("saved"));
}

#[test]
#[cfg(target_os = "linux")]
fn log_can_be_turned_off_beyond_the_quota() {
    let code = "
        ssize_t write(int fd, const void *bytes, size_t length) {
            struct stat status;
            int is_file = fd > 2 && fstat(fd, &status) == 0 && S_ISREG(status.st_mode);
            int grows = is_file && lseek(fd, 0, SEEK_CUR) + length > status.st_size;
            if (grows && access(\"over-quota\", F_OK) == 0) { errno = EDQUOT; return -1; }
            return syscall(SYS_write, fd, bytes, length);
        }";
    let home = Home::new();
    let (_server, mut client) = start_with(&home, code, &["--appendonly", "yes", "--save", ""]);

    home.file("over-quota", "");
    wait_until("writes are refused", || client.request(&["SET", "key", "1"]).starts_with("-MISCONF").then_some(()));

    assert_eq!(client.request(&["CONFIG", "SET", "appendonly", "no"]), OK);
    wait_until("writes resume", || (client.request(&["SET", "key", "2"]) == OK).then_some(()));
}

#[test]
fn truncated_log_is_reported() {
    let home = Home::new();
    let args = ["--appendonly", "yes", "--save", ""];
    let warnings = || fs::read_to_string(home.path().join("redis.log")).unwrap().matches("is cut off").count();

    let (server, mut client) = start(&home, &args);
    assert_eq!(client.request(&["SET", "key", "first"]), OK);
    stop(server);

    let (server, mut client) = start(&home, &args);
    assert_eq!(warnings(), 0);
    assert_eq!(client.request(&["SET", "key", "second"]), OK);
    drop(server);

    let paths = fs::read_dir(store_dir(&home)).unwrap().map(|entry| entry.unwrap().path());
    let segments = paths.filter(|path| path.extension().is_some_and(|it| it == "log"));
    let last = segments.max_by_key(|path| path.metadata().unwrap().modified().unwrap()).unwrap();
    let bytes = fs::read(&last).unwrap();
    fs::write(&last, &bytes[..bytes.len() - 3]).unwrap();

    let (_server, mut client) = start(&home, &args);
    assert_eq!((value(&mut client).as_deref(), warnings()), (Some("first"), 1));
}
