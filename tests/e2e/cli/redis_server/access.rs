//! The `aclfile`, and passwords on the command line.

use super::{start, stop};
use dcache_harness::resp::RespClient;
use dcache_harness::*;

const ARGS: [&str; 4] = ["--save", "", "--aclfile", "users.acl"];
const OK: &str = "+OK\r\n";

fn user_names(client: &mut RespClient) -> String {
    client.request(&["ACL", "USERS"]).lines().skip(2).step_by(2).collect::<Vec<_>>().join(" ")
}

#[test]
fn acl_load_replaces_all_users_or_none() {
    let home = Home::new();
    home.file("users.acl", "user app on >old +@all\nuser former on >pw\n");
    let (server, mut client) = start(&home, &ARGS);
    client.request(&["ACL", "SETUSER", "unsaved"]);

    for line in ["usr b", "user b -flushal", "user added"] {
        home.file("users.acl", format!("user added\n{line}\n"));
        assert!(client.request(&["ACL", "LOAD"]).contains("No user was changed"), "{line}");
        assert_eq!(user_names(&mut client), "app default former unsaved");
    }

    home.file("users.acl", "user added\nuser app on >new +@all\n");
    assert_eq!(client.request(&["ACL", "LOAD"]), OK);
    assert_eq!(user_names(&mut client), "added app default");
    assert!(client.request(&["AUTH", "app", "old"]).starts_with("-WRONGPASS"));
    assert_eq!(client.request(&["AUTH", "app", "new"]), OK);

    drop(server);
    home.file("users.acl", "user app\n");
    let (_server, mut client) = start(&home, &ARGS);
    assert_eq!(user_names(&mut client), "app default");
}

#[test]
fn acl_save_writes_a_file_that_starts() {
    let home = Home::new();
    home.file("users.acl", "user app on >old\n");
    let args = [&ARGS[..], &["--user", "inline", "on"]].concat();
    let (server, mut client) = start(&home, &args);

    client.request(&["ACL", "SETUSER", "app", "resetpass", ">new", "&news", "(+get ~a:*)"]);
    let users = client.request(&["ACL", "LIST"]);
    assert_eq!(client.request(&["ACL", "SAVE"]), OK);
    stop(server);

    let (_server, mut client) = start(&home, &args);
    assert_eq!(client.request(&["ACL", "LIST"]), users);
}

#[test]
fn requirepass_is_hidden_and_survives_acl_load() {
    let home = Home::new();
    home.file("users.acl", "");
    let (server, mut client) = start(&home, &[&ARGS[..], &["--requirepass", "s3cret"]].concat());

    let title = dcache_app::os::command_line(server.id()).unwrap().join(" ");
    assert!(title.contains("--requirepass ****** --bind"), "{title}");

    assert_eq!(client.request(&["AUTH", "s3cret"]), OK);
    assert_eq!(client.request(&["ACL", "LOAD"]), OK);
    client.request(&["RESET"]);
    assert!(client.request(&["GET", "a"]).starts_with("-NOAUTH"));
}
