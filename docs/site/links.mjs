// Checks the built HTML rather than the Markdown, so that navigation and generated pages are covered too.
import { readdirSync, readFileSync, statSync } from "node:fs"
import { join, sep } from "node:path"

const ORIGIN = "https://site.invalid"

/** Returns the problems of the site in `folder`: missing pages, files and anchors, and requests to other hosts. */
export const checkLinks = ({ base, folder, publishedUrl }) => {
  const files = new Set(
    readdirSync(folder, { recursive: true }).filter((name) => statSync(join(folder, name)).isFile())
      .map((name) => name.replaceAll(sep, "/"))
  )
  const texts = new Map(
    [...files].filter((file) => /\.(?:html|css|txt)$/.test(file))
      .map((file) => [file, readFileSync(join(folder, file), "utf8")])
  )

  const findProblem = (file, { address, isRequest }) => {
    const url = new URL(address.replace(publishedUrl, base), ORIGIN + base + file)
    if (url.protocol === "data:") return undefined
    if (url.origin !== ORIGIN) return isRequest ? "is loaded from another host" : undefined
    if (!url.pathname.startsWith(base)) return `is outside the base path ${base}`
    const path = decodeURIComponent(url.pathname.slice(base.length))
    const target = [path, `${path}.html`, `${path}index.html`].find((name) => files.has(name))
    if (target === undefined) return "does not exist"
    const anchor = decodeURIComponent(url.hash.slice(1))
    return anchor === "" || texts.get(target)?.includes(` id="${anchor}"`) ? undefined : "has no such anchor"
  }

  const problems = [...texts].flatMap(([file, text]) =>
    references(file, text).flatMap((reference) => {
      const problem = findProblem(file, reference)
      return problem === undefined ? [] : [{ file, text: `${reference.address} ${problem}` }]
    })
  )
  // A broken link in the navigation is on every page.
  return [...Map.groupBy(problems, ({ text }) => text)].map(([text, [{ file }, ...others]]) =>
    `${file}: ${text}${others.length === 0 ? "" : ` (and ${others.length} more like it)`}`
  )
}

/** Returns the addresses in a file. `isRequest` is true if a browser loads the address without a click. */
const references = (file, text) => {
  const matches = (pattern, isRequest) => [...text.matchAll(pattern)].map(([, address]) => ({ address, isRequest }))
  if (file.endsWith(".css")) return matches(/url\((?!["']?data:)["']?([^"')]+)/g, true)
  if (file.endsWith(".txt")) return matches(/\]\(([^)\s]+)\)/g, false)
  return [
    ...matches(/<a\b[^>]* href="([^"]+)"/g, false),
    ...matches(/<(?!a\b)\w+\b[^>]* (?:href|src|srcset)="([^"]+)"/g, true)
  ]
}
