//! Looks up a password in libpq's password file, whose lines are `host:port:database:user:password`.

/// Returns the password of the first line whose four fields are equal to `login` or are `*`.
pub(super) fn find(file: &str, login: [&str; 4]) -> Option<String> {
    file.lines().filter(|line| !line.starts_with('#')).map(fields).find_map(|fields| {
        let matches = fields.iter().zip(login).all(|(field, wanted)| field == "*" || field == wanted);
        fields.into_iter().nth(4).filter(|_| matches)
    })
}

fn fields(line: &str) -> Vec<String> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match c {
            ':' => fields.push(std::mem::take(&mut field)),
            '\\' => field.push(chars.next().unwrap_or('\\')),
            c => field.push(c),
        }
    }
    fields.push(field);
    fields
}

#[cfg(test)]
mod tests {
    use super::find;

    #[test]
    fn the_first_matching_line_gives_the_password() {
        let file = "#db:*:*:*:comment\ndb:5432\ndb:5433:*:*:other\ndb:*:shop:me:a\\:b\\\\c\n*:*:*:me:any";
        assert_eq!(find(file, ["db", "5432", "shop", "me"]).unwrap(), "a:b\\c");
        assert_eq!(find(file, ["db", "5432", "bank", "me"]).unwrap(), "any");
        assert_eq!(find(file, ["db", "5432", "shop", "you"]), None);
    }
}
