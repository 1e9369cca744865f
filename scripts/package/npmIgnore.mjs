// Writes dist/.npmignore, so that the package contains only the files in dist that a public module or the CLI can reach.
// That leaves out most internal declarations, and the output of sources that have since been deleted.
import { readdirSync, readFileSync, writeFileSync } from "node:fs"
import { posix } from "node:path"

const files = readdirSync("dist", { recursive: true, withFileTypes: true })
  .filter((entry) => entry.isFile())
  .map((entry) => posix.relative("dist", posix.join(entry.parentPath.replaceAll("\\", "/"), entry.name)))

const RELATIVE_IMPORT = /(?:\bfrom|\bimport)\s*\(?\s*"(\.{1,2}\/[^"]+)\.[jt]s"/g

const needed = new Set()

const visit = (module, extension) => {
  const file = module + extension
  if (needed.has(file)) return
  needed.add(file)
  const code = readFileSync(`dist/${file}`, "utf8").replace(/\/\*\*[\s\S]*?\*\//g, "")
  for (const [, path] of code.matchAll(RELATIVE_IMPORT)) visit(posix.join(posix.dirname(module), path), extension)
}

const { exports } = JSON.parse(readFileSync("package.json", "utf8"))
for (const file of Object.values(exports).flatMap((target) => target.default ?? [])) {
  const module = posix.relative("dist", file).slice(0, -".js".length)
  visit(module, ".js")
  visit(module, ".d.ts")
}
visit("internal/tools/cli/main", ".js")

writeFileSync("dist/.npmignore", files.filter((file) => !needed.has(file)).map((file) => `/${file}\n`).join(""))
