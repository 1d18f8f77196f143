//! The value of `--output`: the name of a format, or `jsonpath=TEMPLATE`.

use super::Format;
use crate::output::Template;
use clap::builder::{EnumValueParser, PossibleValue, StringValueParser, TypedValueParser};
use clap::{Arg, Command, ValueEnum};
use std::ffi::OsStr;

/// The parsed value of `--output`.
#[derive(Clone, Debug)]
pub struct OutputFlag {
    /// The format that commands produce. With a template, this is JSON.
    pub format: Format,
    /// The template to apply to each JSON object.
    pub template: Option<Template>,
}

#[derive(Clone)]
pub(super) struct OutputParser;

impl TypedValueParser for OutputParser {
    type Value = OutputFlag;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<OutputFlag, clap::Error> {
        if !value.as_encoded_bytes().starts_with(b"jsonpath") {
            return Ok(OutputFlag { format: EnumValueParser::new().parse_ref(command, arg, value)?, template: None });
        }
        let parse = |text: String| Template::parse(text.strip_prefix("jsonpath=").unwrap_or_default());
        let template = StringValueParser::new().try_map(parse).parse_ref(command, arg, value)?;
        Ok(OutputFlag { format: Format::Json, template: Some(template) })
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        let jsonpath = PossibleValue::new("jsonpath=").help("Fields selected by a template such as {.items[*].name}");
        Some(Box::new(Format::value_variants().iter().filter_map(Format::to_possible_value).chain([jsonpath])))
    }
}
