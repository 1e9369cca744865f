// Checks that the installed package has what a user needs and nothing else, and that its documents have no broken link.
import { existsSync, globSync, statSync } from "node:fs"
import { join, posix } from "node:path"
import { anchorLinks, headingAnchors } from "../../test/docs/anchors.ts"
import { readText } from "../portable.mjs"

const ALLOWED = [
  /^(?:package\.json|LICENSE|(?:README|AGENTS|CHANGELOG)\.md)$/,
  /^docs\/(?:llms\.txt|operations\/alerts\.yml)$/,
  /^docs\/(?:README|(?:guides|how-to|operations|reference)\/[\w-]+)\.md$/,
  /^dist\/.+\.(?:js|d\.ts)$/,
  /^examples\/starter\//
]
const REQUIRED = ["LICENSE", "docs/llms.txt", "docs/operations/alerts.yml", "AGENTS.md", "README.md"]

/** About a fifth above the present size. Raise it for new code, and not for files that users do not need. */
const MAX_BYTES = 7_200_000

/** Returns the broken links of a document. A link to the release on GitHub must lead to a file of this checkout. */
const brokenLinks = (folder, document) => {
  const text = readText(join(folder, document))
  const locate = (target) => target === "" ? join(folder, document) : join(folder, posix.dirname(document), target)
  const missingFiles = Array.from(text.matchAll(/\]\(([^)#\s]+)/g), ([, link]) => link).filter((link) => {
    const inRepository = /\/effect-dgen\/(?:blob|raw)\/v[^/]+\/(.+)/.exec(link)?.[1]
    return inRepository === undefined ? !/^[a-z]+:/.test(link) && !existsSync(locate(link)) : !existsSync(inRepository)
  })
  const missingAnchors = anchorLinks(text).filter(({ anchor, target }) =>
    existsSync(locate(target)) && !headingAnchors(readText(locate(target))).includes(anchor)
  )
  return [...missingFiles, ...missingAnchors.map(({ anchor, target }) => `${target}#${anchor}`)]
}

/** Returns the problems of the package that is installed in `folder`. */
export const checkContents = (folder) => {
  const files = globSync("**/{*,.*}", { cwd: folder }).filter((file) => statSync(join(folder, file)).isFile())
    .map((file) => file.replaceAll("\\", "/"))
  const bytes = files.reduce((sum, file) => sum + statSync(join(folder, file)).size, 0)
  console.log(`The package has ${files.length} files and ${(bytes / 1e6).toFixed(1)} MB`)
  return [
    ...bytes > MAX_BYTES ? [`The package has more than ${MAX_BYTES} bytes`] : [],
    ...REQUIRED.filter((file) => !files.includes(file)).map((file) => `${file} is not in the package`),
    ...files.filter((file) => !ALLOWED.some((pattern) => pattern.test(file)))
      .map((file) => `${file} is in the package, but users do not need it`),
    ...files.filter((file) => /\.(?:md|txt)$/.test(file))
      .flatMap((file) => brokenLinks(folder, file).map((link) => `${file} has a broken link in the package: ${link}`))
  ]
}
