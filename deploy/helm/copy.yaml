# Values for a restored copy alongside the release `triune`. Pass them after your own; see "Kubernetes" in the book.

# What the copy shares with that release. Change these if you have your own Secret or account.
rootSecret: triune-root
serviceAccount: {name: triune, annotations: null}

# What it must not share.
tlsSecret: ""
archive: {url: ""}
sources: null
external: {domain: ""}
monitoring: {enabled: false}

# Its consumer groups then show the lag that they had.
restore: {exact: true}
