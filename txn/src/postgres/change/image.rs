//! Parses PostgreSQL's text of a row and of an array, as `record_out` and `array_out` write it.

use std::borrow::Cow;

use super::Problem;

/// The text of one column. `None` is SQL's `NULL`.
pub(super) type Field<'a> = Option<Cow<'a, str>>;

/// One version of a row.
#[derive(Debug)]
pub(super) struct Image<'a> {
    fields: Vec<Field<'a>>,
    /// Whether the row was too large, so that only the columns of the templates were stored.
    pub(super) is_partial: bool,
}

impl<'a> Image<'a> {
    /// Parses `(1,"a b",)`, which must have this many columns.
    pub(super) fn parse(text: &'a str, columns: usize) -> Result<Self, Problem> {
        let mut rest = text.strip_prefix(['(', '!']).ok_or(Problem::Malformed)?;
        let mut fields = Vec::with_capacity(columns);
        for place in 0..columns {
            if place > 0 {
                rest = rest.strip_prefix(',').ok_or(Problem::Malformed)?;
            }
            fields.push(take_field(&mut rest, [',', ')'], "")?);
        }
        if rest == ")" { Ok(Self { fields, is_partial: text.starts_with('!') }) } else { Err(Problem::Malformed) }
    }

    pub(super) fn get(&self, place: usize) -> Option<&str> {
        self.fields.get(place)?.as_deref()
    }
}

/// A piece of an array's text.
pub(super) enum Token<'a> {
    Open,
    Close,
    Delimiter,
    Element(Field<'a>),
}

/// Passes each piece of `{{1,NULL},{"a b",4}}` to `visit`.
pub(super) fn visit_array(
    text: &str,
    delimiter: char,
    visit: &mut dyn FnMut(Token<'_>) -> Result<(), Problem>,
) -> Result<(), Problem> {
    // Unusual bounds come first, as in `[0:1]={1,2}`.
    let mut rest = text.trim_start_matches(|c| c != '{');
    while let Some(first) = rest.chars().next() {
        let token = match first {
            '{' => Token::Open,
            '}' => Token::Close,
            _ if first == delimiter => Token::Delimiter,
            _ => {
                visit(Token::Element(take_field(&mut rest, [delimiter, '}'], "NULL")?))?;
                continue;
            }
        };
        rest = rest.strip_prefix(first).unwrap_or_default();
        visit(token)?;
    }
    Ok(())
}

/// Removes a field from the start of `rest`. Without quotes, it runs up to one of `ends`, and `null` means `NULL`.
fn take_field<'a>(rest: &mut &'a str, ends: [char; 2], null: &str) -> Result<Field<'a>, Problem> {
    let Some(quoted) = rest.strip_prefix('"') else {
        let (field, after) = rest.split_at(rest.find(ends).ok_or(Problem::Malformed)?);
        *rest = after;
        return Ok((field != null).then_some(Cow::Borrowed(field)));
    };
    let mut field = String::new();
    let mut chars = quoted.chars();
    loop {
        match chars.next().ok_or(Problem::Malformed)? {
            '"' if !chars.as_str().starts_with('"') => break,
            // A row doubles these two, and an array puts a backslash before them.
            '"' | '\\' => field.extend(chars.next()),
            other => field.push(other),
        }
    }
    *rest = chars.as_str();
    Ok(Some(Cow::Owned(field)))
}
