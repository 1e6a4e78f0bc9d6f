//! The columns and templates that the changes of one track share. Columns are found by their names.

use super::image::Image;
use super::value::{ColumnType, quoted};
use super::{Format, Problem};

/// Makes keys and JSON of a track's images.
#[derive(Debug)]
pub(super) struct Layout<'a> {
    columns: Vec<Column<'a>>,
    format: Format,
}

#[derive(Debug)]
struct Column<'a> {
    name: &'a str,
    quoted_name: String,
    kind: ColumnType,
    /// False for one that is stored only for the cache key.
    is_published: bool,
}

/// A parsed template, such as `order:{id}`.
#[derive(Debug)]
pub(super) struct Template<'a>(Vec<Piece<'a>>);

#[derive(Debug)]
enum Piece<'a> {
    Text(&'a str),
    /// The place of a column.
    Column(usize),
}

/// How a template takes values.
#[derive(Clone, Copy, Debug)]
pub(super) enum Escaping {
    None,
    /// A colon or a backslash gets a backslash before it, so that no two rows have one key.
    Colons,
}

impl<'a> Layout<'a> {
    /// Takes the descriptions that `triune.describe` makes.
    pub(super) fn parse(descriptions: &[Option<&'a str>], format: Format) -> Result<Self, Problem> {
        let columns: Option<_> = descriptions.iter().map(|description| Column::parse((*description)?)).collect();
        Ok(Self { columns: columns.ok_or(Problem::Malformed)?, format })
    }

    pub(super) fn image<'t>(&self, text: Option<&'t str>) -> Result<Option<Image<'t>>, Problem> {
        text.map(|text| Image::parse(text, self.columns.len())).transpose()
    }

    pub(super) fn template(&self, mut text: &'a str) -> Result<Template<'a>, Problem> {
        let mut pieces = Vec::new();
        while let Some(start) = text.find(['{', '}']) {
            let (before, rest) = text.split_at(start);
            let (brace, rest) = rest.split_at(1);
            pieces.push(Piece::Text(before));
            if let Some(rest) = rest.strip_prefix(brace) {
                pieces.push(Piece::Text(brace));
                text = rest;
            } else {
                let (name, rest) = rest.split_once('}').ok_or(Problem::Malformed)?;
                let place = self.columns.iter().position(|column| column.name == name);
                pieces.push(Piece::Column(place.ok_or_else(|| Problem::NoColumn(name.to_owned()))?));
                text = rest;
            }
        }
        pieces.push(Piece::Text(text));
        Ok(Template(pieces))
    }

    /// Returns `None` if one of the template's columns is `NULL`.
    pub(super) fn fill(
        &self,
        template: &Template<'_>,
        image: &Image<'_>,
        escaping: Escaping,
    ) -> Result<Option<String>, Problem> {
        let mut filled = String::new();
        for piece in &template.0 {
            match *piece {
                Piece::Text(text) => filled.push_str(text),
                Piece::Column(place) => match (self.column(place).kind.plain(image.get(place))?, escaping) {
                    (None, _) => return Ok(None),
                    (Some(value), Escaping::None) => filled.push_str(&value),
                    (Some(value), Escaping::Colons) => filled.push_str(&value.replace('\\', r"\\").replace(':', r"\:")),
                },
            }
            // A template can repeat a column any number of times.
            if filled.len() > super::JSON_BYTES_MAX {
                return Err(Problem::TooLarge);
            }
        }
        Ok(Some(filled))
    }

    /// The places of the published columns.
    pub(super) fn published(&self) -> Vec<usize> {
        (0..self.columns.len()).filter(|place| self.column(*place).is_published).collect()
    }

    /// Returns these columns as a JSON object.
    pub(super) fn object(&self, places: &[usize], image: &Image<'_>) -> Result<String, Problem> {
        let mut object = String::from("{");
        for &place in places {
            let column = self.column(place);
            let comma = if object.len() > 1 { "," } else { "" };
            object.extend([comma, &column.quoted_name, ":", &column.kind.json(image.get(place), self.format)?]);
        }
        Ok(object + "}")
    }

    /// Returns those of the columns that are not null in JSON.
    pub(super) fn not_null(&self, places: &[usize], image: &Image<'_>) -> Vec<usize> {
        let json = |place| self.column(place).kind.json(image.get(place), self.format);
        places.iter().copied().filter(|place| json(*place).is_ok_and(|json| json != "null")).collect()
    }

    /// Returns Kafka Connect's `fields` for these columns.
    pub(super) fn fields(&self, places: &[usize], required: &[usize]) -> String {
        let fields = places.iter().map(|place| {
            let Column { kind, quoted_name, .. } = self.column(*place);
            format!(r#"{{{},"optional":{},"field":{quoted_name}}}"#, kind.schema(), !required.contains(place))
        });
        format!("[{}]", Vec::from_iter(fields).join(","))
    }

    fn column(&self, place: usize) -> &Column<'a> {
        self.columns.get(place).expect("the place comes from this layout")
    }
}

impl<'a> Column<'a> {
    fn parse(description: &'a str) -> Option<Self> {
        let mut words = description.trim_start_matches('-').splitn(3, ' ');
        let kind = ColumnType::new(words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        let name = words.next()?;
        Some(Self { name, quoted_name: quoted(name), kind, is_published: !description.starts_with('-') })
    }
}

impl Template<'_> {
    /// The places of its columns, each once.
    pub(super) fn places(&self) -> Vec<usize> {
        let mut places = Vec::new();
        for piece in &self.0 {
            if let Piece::Column(place) = piece
                && !places.contains(place)
            {
                places.push(*place);
            }
        }
        places
    }
}
