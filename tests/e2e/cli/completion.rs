//! Tab completion in bash. The tests call the registered completion function with the arguments that bash would pass.

use dcache_harness::{Home, Node, Outcome, run};

/// The two ways to register completion: sourced at shell startup, or installed by a package. The packaged script calls
/// the `dcache` in `PATH`.
const REGISTRATIONS: [&str; 2] = ["\"$program\" completions bash --dynamic", "dcache completions bash"];

/// Calls the registered function for `line`, with the cursor at its end. Words are split as with bash's default
/// `COMP_WORDBREAKS`, where `:` and `=` are separate words.
fn complete(home: &Home, registration: &str, line: &str) -> Outcome {
    let mut args: Vec<String> = vec![String::new()];
    for c in line.chars() {
        match c {
            ' ' => args.push(String::new()),
            ':' | '=' => {
                if args.last().is_some_and(String::is_empty) {
                    args.pop();
                }
                args.extend([c.to_string(), String::new()]);
            }
            c => args.last_mut().unwrap().push(c),
        }
    }
    // If the line ends with a separator, bash passes the separator as the last word.
    if args.len() > 1 && args.last().is_some_and(String::is_empty) && line.ends_with([':', '=']) {
        args.pop();
    }
    let quoted: Vec<String> = args.iter().map(|word| format!("'{word}'")).collect();
    let (last, before) = (&quoted[quoted.len() - 1], &quoted[quoted.len().saturating_sub(2)]);
    let script = format!(
        "program='{program}'; PATH=\"${{program%/*}}:$PATH\"\n\
         source <({registration})\n\
         COMP_WORDBREAKS=$' \\t\\n\"\\'><=;|&(:'\n\
         COMP_WORDS=({args}); COMP_CWORD={index}; COMP_LINE='{line}'; COMP_POINT=${{#COMP_LINE}}; COMP_TYPE=9\n\
         _dcache_complete_dcache dcache {last} {before}\n\
         printf '%s\\n' \"${{COMPREPLY[@]}}\"",
        program = dcache_harness::binary(),
        args = quoted.join(" "),
        index = quoted.len() - 1,
    );
    let outcome = run(home.program("bash").args(["--norc", "-c", &script]).env("DCACHE_COMPLETION_TIMEOUT", "10s"));
    assert_eq!((outcome.code, outcome.stderr.as_str()), (0, ""), "{outcome:?}");
    outcome
}

pub fn offers(home: &Home, line: &str) -> Vec<String> {
    offers_by(home, REGISTRATIONS[0], line)
}

fn offers_by(home: &Home, registration: &str, line: &str) -> Vec<String> {
    complete(home, registration, line)
        .text()
        .lines()
        .map(str::trim_end)
        .filter(|line| !line.is_empty())
        .map(Into::into)
        .collect()
}

#[test]
fn keys_with_a_colon_complete_in_bash() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    home.ok(&["context", "add", "dev", &node.control, "--complete-keys"]);
    for key in ["user:1", "user:2", "user:admin:1", "other"] {
        home.ok(&["set", key, "v"]);
    }
    for registration in REGISTRATIONS {
        assert_eq!(offers_by(&home, registration, "dcache get user:"), ["1", "2", "admin:1"], "{registration}");
    }
    assert_eq!(offers(&home, "dcache get user:a"), ["admin:1"]);
    assert_eq!(offers(&home, "dcache get user:admin:"), ["1"]);
    assert_eq!(offers(&home, "dcache get us"), ["user:1", "user:2", "user:admin:1"]);
    assert_eq!(offers(&home, "dcache --context=dev get user:"), ["1", "2", "admin:1"]);
    assert_eq!(offers(&home, "dcache mget other user:a"), ["admin:1"]);
}

#[test]
fn key_completion_requires_context_opt_in() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    home.ok(&["context", "add", "dev", &node.control]);
    home.ok(&["set", "user:1", "v"]);
    assert!(!offers(&home, "dcache get us").iter().any(|word| word.contains("user")));
}

#[test]
fn commands_flags_contexts_nodes_and_namespaces_complete() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    home.ok(&["context", "add", "dev", &node.control]);
    assert_eq!(offers(&home, "dcache clu"), ["cluster"]);
    assert_eq!(offers(&home, "dcache cluster stat"), ["status"]);
    assert!(offers(&home, "dcache scan --with=s").contains(&"size".to_string()));
    assert_eq!(offers(&home, "dcache context use d"), ["dev"]);
    assert_eq!(offers(&home, "dcache --context=d"), ["dev"]);
    assert_eq!(offers(&home, "dcache node show n"), ["n1"]);
    assert_eq!(offers(&home, "dcache namespace show d"), ["default"]);
}

#[test]
fn completion_uses_the_cluster_named_on_the_line() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    home.ok(&["context", "add", "dev", &node.control]);
    home.ok(&["context", "add", "gone", &dcache_harness::fake::closed(&home)]);
    home.ok(&["context", "use", "gone"]);
    for flag in ["-c dev".to_string(), "--context=dev".into(), format!("--endpoint {}", node.control)] {
        assert_eq!(offers(&home, &format!("dcache {flag} node show n")), ["n1"], "{flag}");
    }
    home.ok(&["context", "use", "dev"]);
    assert!(offers(&home, "dcache node show -c gone n").is_empty());
}

#[test]
fn unreachable_cluster_completes_nothing() {
    let home = Home::new();
    home.ok(&["context", "add", "gone", &dcache_harness::fake::closed(&home), "--complete-keys"]);
    assert!(!offers(&home, "dcache node show ").iter().any(|word| word.starts_with('n')));
    assert!(!offers(&home, "dcache get us").iter().any(|word| word.starts_with("us")));
}

#[test]
fn completion_gives_up_on_a_silent_cluster() {
    let home = Home::new();
    let silent = std::net::TcpListener::bind((home.host(), 0)).unwrap();
    home.ok(&["context", "add", "silent", &silent.local_addr().unwrap().to_string()]);

    for (timeout, is_invalid) in [("", false), ("10ms", false), ("soon", true)] {
        let mut command = home.dcache();
        command.args(["--", "dcache", "node", "show", "n"]).env("DCACHE_COMPLETION_TIMEOUT", timeout);
        let outcome = run(command.env("COMPLETE", "fish"));

        assert_eq!((outcome.code, outcome.text().trim()), (0, ""), "{outcome:?}");
        assert_eq!(outcome.stderr.contains("DCACHE_COMPLETION_TIMEOUT"), is_invalid, "{outcome:?}");
    }
}
