"""Public links: HTTP downloads of a group's files for people who have no account and no Trimaran.

`PublicLinks` stores the links and decides which are valid, and the engine has it check them whenever a permission may
have changed. `PublicLinkServer` serves landing pages and file content. A link can also be exported as a torrent that
uses the link as its web seed.
"""
