//! Generates `cli/docs/limits.md` from the template `limits.in` and the constants that it names.
//!
//! Most of those constants are private, so they are read from the sources. A placeholder is `{FORMAT FILE EXPRESSION}`,
//! with a file under `node/`, or `{scaled METHOD}` for a time that follows from the failure timeout.

use crate::root;
use dcache_protocol::FailureTimeout;
use std::time::Duration;
use syn::{BinOp, Expr, Item, Lit};

#[test]
fn limits_page_is_fresh() {
    let mut parts = include_str!("limits.in").split('{');
    let mut page = parts.next().unwrap().to_owned();
    for part in parts {
        let (placeholder, text) = part.split_once('}').unwrap();
        page += &expand(placeholder);
        page += text;
    }

    let path = root().join("cli/docs/limits.md");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    let is_fresh = std::fs::read_to_string(path).unwrap() == page;
    assert!(is_fresh, "limits.md is out of date. Run: UPDATE=1 cargo test --workspace --test tidy");
}

fn expand(placeholder: &str) -> String {
    match placeholder.split(' ').collect::<Vec<_>>()[..] {
        ["scaled", method] => seconds(scaled(method)),
        ["bytes", file, expression] => size(value_in(file, expression)),
        ["count", file, expression] => grouped(value_in(file, expression)),
        ["ms", file, expression] => seconds(Duration::from_millis(value_in(file, expression))),
        _ => panic!("unknown placeholder: {placeholder}"),
    }
}

fn scaled(method: &str) -> Duration {
    let timeout = FailureTimeout::DEFAULT;

    match method {
        "lease" => timeout.lease(),
        "isolated_reads" => timeout.isolated_reads(),
        "silent_replica" => timeout.silent_replica(),
        "worker_hang" => timeout.worker_hang(),
        "forward" => timeout.forward(),
        "gateway_retry" => timeout.gateway_retry(),
        "write_confirmation" => timeout.write_confirmation(),
        "invalidation" => timeout.invalidation(),
        _ => panic!("unknown timeout: {method}"),
    }
}

/// Formats a size in the largest unit that divides it.
fn size(bytes: u64) -> String {
    let unit = (bytes.trailing_zeros() / 10).min(3);

    format!("{} {}", bytes >> (10 * unit), ["B", "KiB", "MiB", "GiB"][unit as usize])
}

fn seconds(time: Duration) -> String {
    format!("{} s", time.as_secs_f64())
}

/// Formats a number with commas between the thousands.
fn grouped(number: u64) -> String {
    if number < 1000 { number.to_string() } else { format!("{},{:03}", grouped(number / 1000), number % 1000) }
}

fn value_in(file: &str, expression: &str) -> u64 {
    let source =
        std::fs::read_to_string(root().join("node").join(file)).unwrap_or_else(|error| panic!("{file}: {error}"));

    evaluate(&syn::parse_str(expression).unwrap(), &syn::parse_file(&source).unwrap().items)
}

/// Evaluates an expression of numbers and the constants among `items`. A `Duration` counts in milliseconds.
fn evaluate(expression: &Expr, items: &[Item]) -> u64 {
    let text = quote::quote!(#expression).to_string();

    match expression {
        Expr::Lit(literal) if let Lit::Int(number) = &literal.lit => number.base10_parse().unwrap(),
        Expr::Binary(binary) => {
            let [left, right] = [&binary.left, &binary.right].map(|operand| evaluate(operand, items));
            match binary.op {
                BinOp::Shl(_) => left << right,
                BinOp::Div(_) => left / right,
                _ => panic!("unknown operator in {text}"),
            }
        }
        Expr::Call(call) if text.starts_with("Duration :: from_secs") => 1000 * evaluate(&call.args[0], items),
        _ => {
            let value = items.iter().find_map(|item| match item {
                Item::Const(constant) if constant.ident == text => Some(&constant.expr),
                _ => None,
            });
            evaluate(value.unwrap_or_else(|| panic!("{text} is not a constant of that file")), items)
        }
    }
}
