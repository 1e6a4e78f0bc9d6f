//! The limits that all ports share. They apply to one member and are not replicated. So the brackets, which hold the
//! number of a limit in the log, are empty.

triune_member::limits! {
    AUTH_TOKENS [] "auth.tokens_max" 100_000, "Maximum number of login tokens that a member remembers";
}
