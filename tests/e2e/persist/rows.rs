//! Import and export of NDJSON and CSV: round trips, and files as people and other programs write them.

use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, run_with_input};
use std::path::{Path, PathBuf};

fn sorted(path: &Path) -> Vec<String> {
    let mut lines: Vec<String> = std::fs::read_to_string(path).unwrap().lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

#[test]
fn all_types_round_trip_through_ndjson_and_csv() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);
    let sample = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/rdb/redis-7.0.rdb");
    for format in ["ndjson", "csv"] {
        client.request(&["FLUSHALL"]);
        node.ok(&home, &["import", sample.to_str().unwrap()]);
        let keys = client.request(&["DBSIZE"]);
        let (first, second) =
            (home.path().join(format!("first.{format}")), home.path().join(format!("second.{format}")));
        let (option, first_name) = (format!("--{format}"), first.to_str().unwrap());
        let report = node.ok(&home, &["export", &option, first_name, "-o", "json"]).json();
        assert_eq!(format!(":{}\r\n", report["keys"]), keys, "{format}");
        assert!(report["partly"]["groups of streams"].as_u64() > Some(0), "{report}");
        client.request(&["FLUSHALL"]);
        let back = node.ok(&home, &["import", first_name, "-o", "json"]).json();
        assert_eq!((client.request(&["DBSIZE"]), &back["skipped"]), (keys, &serde_json::json!({})), "{format}");
        assert_eq!(client.request(&["PEXPIRETIME", "passing"]), ":4102444800000\r\n");
        assert_eq!(client.request(&["STRLEN", "binary"]), ":76800\r\n");
        let shown = node.ok(&home, &["export", &option, "-"]);
        std::fs::write(&second, &shown.stdout).unwrap();
        assert!(sorted(&first) == sorted(&second), "{format}");
    }
}

#[test]
fn import_accepts_handwritten_and_spreadsheet_files() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);
    let mut import = |name: &str, text: &[u8], code: i32, keys: &[(&str, &str)]| {
        client.request(&["FLUSHALL"]);
        let path = home.file(name, text);
        let outcome = node.run(&home, &["import", path.to_str().unwrap()]);
        assert_eq!(outcome.code, code, "{name} {outcome:?}");
        for (key, value) in keys {
            assert_eq!(client.request(&["GET", key]), format!("${}\r\n{value}\r\n", value.len()), "{name} {outcome:?}");
        }
        assert_eq!(client.request(&["DBSIZE"]), format!(":{}\r\n", keys.len()), "{name}");
        outcome.stderr
    };
    let both = [("a", "1"), ("b", "Zürich, \"x\"")];
    let lines = "{\"key\":\"a\",\"value\":1}\n\n{\"key\":\"b\",\"value\":\"Zürich, \\\"x\\\"\",\"ttl\":\"1h\"}";
    import("plain.ndjson", lines.as_bytes(), 0, &both);
    import("windows.json", format!("\u{feff}{}\r\n", lines.replace('\n', "\r\n")).as_bytes(), 0, &both);
    import("plain.csv", "key,value,ttl\na,1,\nb,\"Zürich, \"\"x\"\"\",1h\n".as_bytes(), 0, &both);
    import("excel.CSV", "\u{feff}Key;TTL;Value\r\na;;1\r\n\r\nb;60;\"Zürich, \"\"x\"\"\"\r\n".as_bytes(), 0, &both);
    import("typed.csv", "ttl, key, value\n, a, 1\n60, b, \"Zürich, \"\"x\"\"\"\n".as_bytes(), 0, &both);
    import("exponent.csv", b"key,value,ttl\na,1,6.00E+02\n", 0, &both[..1]);
    let padded = import("padded.csv", b"key,value\na ,1\n", 0, &[("a ", "1")]);
    assert!(padded.contains("a space at the start or end of the name"), "{padded}");
    for (row, key, value, doubt) in [
        ("b, 2", "b", " 2", "a space at the start or end of the value"),
        ("#b,2", "#b", "2", "looks like a comment"),
        ("Total,1", "Total", "1", "looks like a total"),
    ] {
        let output = import("doubt.csv", format!("key,value\na,1\n{row}\n").as_bytes(), 0, &[("a", "1"), (key, value)]);
        assert!(output.contains(doubt), "{row}: {output}");
    }
    import("quoted.csv", b"key,\tvalue\n\"a\" ,\t\"1\" \n", 0, &both[..1]);
    import("aligned.csv", b"key  , value\na    , 1\n", 0, &both[..1]);
    import("titled", b"Keys of March\n\nkey;value\na;1\n", 0, &both[..1]);
    import("blank.csv", b"key,value\n,\na,1\n  \n", 0, &both[..1]);
    import("tabs.tsv", "value\tkey\n1\ta\nZürich, \"\"x\"\"\tb\n".replace("\"\"x\"\"", "\"x\"").as_bytes(), 0, &both);
    import("sep.csv", b"sep=|\r\n||\r\nkey|value|ttl\r\na|1|600,00\r\n", 0, &both[..1]);
    import("spaced.csv", b"\n;;\nkey;value;\na;1;\n", 0, &both[..1]);
    let pandas = b",key,value,ttl,note\n0,a,1.0,600.0,x\n1,b,2,,\n";
    let pandas = import("pandas.csv", pandas, 0, &[("a", "1.0"), ("b", "2")]);
    assert!(pandas.contains("unnamed column 1: 2 keys") && pandas.contains("column \"note\": 1 key (a)"), "{pandas}");

    let own = import("own.csv", b"key,value,kept\na,1,until May\nb,2,true\n", 0, &[("a", "1"), ("b", "2")]);
    assert!(own.contains("column \"kept\": 2 keys"), "{own}");
    let extended = b"key,type,value,expiresAtMs,database,keyEncoding,encoding,kept,Kept\na,string,1,,0,,,yes,no\n";
    import("extended.csv", extended, 0, &both[..1]);

    import("comment", format!("# exported today\n// by hand\n{lines}").as_bytes(), 0, &both);
    import("mac.ndjson", lines.replace('\n', "\r").as_bytes(), 0, &both);
    import("forever.csv", b"key,value,ttl,expiresAtMs\na,1,-1,\nb,2,,-1.0\n", 0, &[("a", "1"), ("b", "2")]);
    for (name, text, line) in [
        ("first.csv", "key,value,ttl\nc,3,N/A\na,1,600\n", "(line 2)"),
        ("windows.csv", "key,value,ttl\r\na,1,\r\n\r\nc,\"x\r\ny\",N/A\r\n", "(line 4)"),
        ("titled.csv", "Keys\r\nkey,value,ttl\r\na,1,\r\nc,3,N/A", "(line 4)"),
        ("misquoted.csv", "key,value\na,1\nc,\"say \"x\"\"\n", "(line 3)"),
        ("joined.csv", "key,value\na,1\n\u{feff}key,value\n", "repeats the header row: 1 key (line 3)"),
        ("mac.csv", "key,value,ttl\ra,1,\rc,3,N/A", "(line 3)"),
        ("first.ndjson", "{\"key\":\"c\"}\r{\"key\":\"a\",\"value\":1}\r", "(line 1)"),
    ] {
        let output = import(name, text.as_bytes(), 9, &both[..1]);
        assert!(output.contains(line), "{name}: {output}");
    }

    let partly = import("partly.ndjson", b"{\"key\":\"a\",\"value\":1}\n{\"key\":\"c\"}\nnonsense\n", 9, &both[..1]);
    assert!(partly.contains("missing value: 1 key (line 2)") && partly.contains("(line 3)"), "{partly}");
    let unclosed = import("unclosed.csv", b"key,value\na,1\nb,\"2\nc,3\n", 9, &both[..1]);
    assert!(unclosed.contains("line 3: a quote is never closed"), "{unclosed}");
    let escape = import("escape.ndjson", b"{\"key\":\"a\",\"value\":1}\n{\"\\u001b[2J\":1}\n", 9, &both[..1]);
    assert!(escape.contains("unknown field `\\u{1b}[2J`"), "{escape}");
    let utf16: Vec<u8> = format!("\u{feff}{lines}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    import("utf16.json", &utf16, 0, &both);
    for (name, text, why) in [
        ("unmarked.json", &utf16[2..], "UTF-16 without a byte order mark"),
        ("latin1.csv", b"key,value\na,Z\xfcrich\n", "save the table as CSV UTF-8"),
        ("list.json", b"[{\"key\":\"a\",\"value\":1}]", "jq -c '.[]'"),
        ("pretty.json", b"{\n  \"key\": \"a\"\n}", "jq -c ."),
        ("python.json", b"{'key': 'a', 'value': 1}", "straight double quotes"),
        ("pasted.json", "{\"key\": “a”}".as_bytes(), "straight double quotes"),
        ("keys.xlsx", b"PK\x03\x04", "save it as CSV UTF-8"),
        ("typo.json", b"{\"kee\":\"a\",\"value\":1}", "line 1: unknown field `kee`"),
        ("headless.csv", b"a,1\nb,2\n", "the header row must include the columns"),
        ("twice.csv", b"key,value,Value\na,1,2\n", "more than one value column"),
        ("thousands.csv", b"key;value;ttl\na;1;6.000\n", "write a whole number"),
        ("rounded.csv", b"key,value,expiresAtMs\na,1,4.10244E+12\n", "write a whole number"),
        ("missing.csv", b"key,value,ttl\na,1,-2\n", "-1, which means no expiry"),
        ("short.csv", b"key,value\na\n", "the row has 1 field, but the header has 2"),
    ] {
        let output = import(name, text, 2, &[]);
        assert!(output.contains(why), "{name}: {output}");
    }
    let outcome = run_with_input(node.dcache(&home).args(["import", "-", "--format", "ndjson"]), lines.as_bytes());
    assert_eq!(outcome.code, 0, "{outcome:?}");
}
