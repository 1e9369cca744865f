// Fails if a banned word appears in a text file or a file name, and prints the term to use instead. The terms are defined
// in docs/reference/glossary.md. Identifiers are split at camelCase and snake_case boundaries, and phrases may wrap across lines.
//
//   node scripts/vocabulary.mjs                     checks the whole project
//   node scripts/vocabulary.mjs src/internal/jobs   checks the given files and folders
import { isUtf8 } from "node:buffer"
import { execFileSync } from "node:child_process"
import { existsSync, readdirSync, readFileSync, statSync } from "node:fs"
import { dirname, join, relative, resolve, sep } from "node:path"
import { fileURLToPath } from "node:url"

/**
 * Pairs of a pattern and its replacement. A pattern matches whole words and ignores case; a space in it matches any word
 * separator. List only words that have no legitimate use here: the check has no suppression comment.
 */
const BANNED = [
  ["bells?", "watch key, or shard"],
  ["rang|rung|ringing", "notify"],
  ["mend(?:s|ed|ing)?", "repair, or admin operation"],
  ["anew", "again, restart or reset"],
  ["unforeseen|foresaw", "internal error, or defect"],
  ["whoever|nobody|somebody|anybody|everybody", "the name of the subject (the caller, no consumer, any process)"],
  ["he|him|his|himself", "the name of the subject (the caller, the reader), or it"],
  ["signs? of life", "heartbeat"],
  ["(?:went|gone|goes) silent", "missed its heartbeats, or its lease expired"],
  ["so many", "maximum number of, or the number itself"],
  ["so long(?! as\\b)", "timeout for, or the duration itself"],
  ["at the most(?! (?:recent|significant)\\b)", "at most"],
  ["at the least(?! (?:recent|recently|significant)\\b)", "at least"],
  ["for ever", "forever, or indefinitely"],
  ["again and again", "repeatedly"],
  ["farewells?", "deregistration"],
  ["solitude", "poison-job isolation"],
  ["bury|buries|buried|burying", "dead-letter"],
  ["lend(?:s|ing)?|lent", "provide"],
  ["there and back", "round trip"],
  ["time that passes", "monotonic time"],
  ["own will", "terminate"],
  ["sightings?", "firstSeenAt"],
  ["stir(?:s|red|ring)?", "wake"],
  ["patience", "timeout"],
  ["fates?", "commit status"],
  ["lanes?", "partition"],
  ["(?<!zoo )keepers?", "janitor"]
]

/** Whitespace, `_` or `-` within a line, or a line break followed by an optional comment or quote marker. */
const SEPARATOR = String.raw`(?:[ \t_-]+|[ \t]*\r?\n[ \t]*(?:(?:\*|//|#|--|>)[ \t]*)?)`
const PATTERN = new RegExp(
  String.raw`(?<!\p{L})(?:${BANNED.map(([words]) => `(${words.replaceAll(" ", SEPARATOR)})`).join("|")})(?!\p{L})`,
  "giu"
)

/** Base64 and similar data would split into arbitrary short words. */
const isEncodedData = (token) => (token.match(/\d+/g)?.length ?? 0) >= 3

/** Separates the words of identifiers and of strings with escapes such as `\n`. Line numbers are preserved. */
const splitWords = (text) =>
  text
    .replace(/[A-Za-z0-9+]{20,}/g, (token) => isEncodedData(token) ? "" : token)
    .replace(/\\[bnrt]/g, " ")
    .replace(/(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])/g, " ")

const findBanned = (text) => {
  const words = splitWords(text)
  return Array.from(words.matchAll(PATTERN), (match) => ({
    line: words.slice(0, match.index).split("\n").length,
    word: match[0].toLowerCase().match(/\p{L}+/gu).join(" "),
    replacement: BANNED[match.slice(1).findIndex((group) => group !== undefined)][1]
  }))
}

const script = fileURLToPath(import.meta.url)
const root = dirname(dirname(script))
const EXEMPT = new Set([
  script,
  ...["LICENSE", "package-lock.json", "docs/site/package-lock.json", "bench/package-lock.json"].map((name) =>
    join(root, name)
  )
])

/** Mirrors .gitignore, for a tree without git. */
const IGNORED = /^(?:\.git|node_modules|dist|\.data|.*\.tsbuildinfo|.*\.tgz)$/

const walk = (folder) =>
  readdirSync(folder, { withFileTypes: true })
    .filter((entry) => !IGNORED.test(entry.name))
    .flatMap((entry) => entry.isDirectory() ? walk(join(folder, entry.name)) : [join(folder, entry.name)])

/** Tracked files, and new files that are not ignored. */
const projectFiles = () => {
  if (!existsSync(join(root, ".git"))) return walk(root)
  const args = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"]
  return execFileSync("git", args, { cwd: root, encoding: "utf8" }).split("\0").map((name) => join(root, name))
}

const filesAt = (path) => {
  if (!existsSync(path)) {
    console.error(`Cannot check ${path}: no such file or folder.`)
    process.exit(2)
  }
  return statSync(path).isDirectory() ? walk(resolve(path)) : [resolve(path)]
}

const paths = process.argv.slice(2)
const files = [...new Set(paths.length === 0 ? projectFiles() : paths.flatMap(filesAt))]
  .filter((file) => !EXEMPT.has(file) && statSync(file, { throwIfNoEntry: false })?.isFile())
  .sort()

let count = 0
const report = (location, { replacement, word }) => {
  count++
  console.log(`${location}: "${word}": use ${replacement}`)
}
for (const file of files) {
  const name = relative(root, file).replaceAll(sep, "/")
  for (const finding of findBanned(name)) report(`${name} (file name)`, finding)
  const contents = readFileSync(file)
  if (!isUtf8(contents)) continue
  for (const finding of findBanned(contents.toString())) report(`${name}:${finding.line}`, finding)
}
if (count > 0) {
  console.error(`Banned words found: ${count}. See docs/reference/glossary.md for the terms to use.`)
  process.exitCode = 1
}
