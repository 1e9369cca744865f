// The documents link to files that the package leaves out, such as examples and decision records. While npm packs, those
// links lead to the release's tag on GitHub. Each direction is a replacement of text, so neither can lose an edit, and
// `--restore` also cleans up after an interrupted `npm pack`.
//
//   node scripts/package/links.mjs             before packing
//   node scripts/package/links.mjs --restore   after packing
import { globSync, renameSync, writeFileSync } from "node:fs"
import { posix } from "node:path"
import { readText } from "../portable.mjs"

const { files, repository, version } = JSON.parse(readText("package.json"))

/** A pattern of `files` can name a folder. */
const find = (patterns) =>
  globSync(patterns.flatMap((pattern) => [pattern, `${pattern}/**`])).map((file) => file.replaceAll("\\", "/"))

const excluded = find(files.filter((pattern) => pattern.startsWith("!")).map((pattern) => pattern.slice(1)))
const packed = find(["README.md", "LICENSE", ...files]).filter((file) => !excluded.includes(file))

/** GitHub serves an image under `raw`, and the page of a file or a folder under `blob`. */
const urlOf = (kind) => `${repository.url.replace(/^git\+|\.git$/g, "")}/${kind}/v${version}/`

const toUrl = (link, document) => {
  const target = posix.join(posix.dirname(document), link)
  if (/^[a-z]+:/.test(link) || packed.includes(target)) return link
  return urlOf(/\.(?:png|svg)$/.test(target) ? "raw" : "blob") + target
}

const toPath = (link, document) => {
  const prefix = ["raw", "blob"].map(urlOf).find((url) => link.startsWith(url))
  return prefix === undefined ? link : posix.relative(posix.dirname(document), link.slice(prefix.length))
}

const convert = process.argv.includes("--restore") ? toPath : toUrl

for (const document of packed.filter((file) => /\.(?:md|txt)$/.test(file))) {
  const text = readText(document)
  const converted = text.replace(
    /^ *```[\s\S]*?^ *```|`[^`\n]*`|(?<=\]\()([^)#\s]+)/gm,
    (match, link) => link === undefined ? match : convert(link, document)
  )
  if (converted === text) continue
  // Replace the file atomically: a test or the site's server may be reading it.
  writeFileSync(`${document}.${process.pid}`, converted)
  renameSync(`${document}.${process.pid}`, document)
}
