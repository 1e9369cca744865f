// Generates src/index.ts from the public modules in src. With --check, fails if the file is out of date instead.
import { readdirSync, writeFileSync } from "node:fs"
import { readText } from "./portable.mjs"

const modules = readdirSync("src").filter((name) => /^[A-Z]\w*\.ts$/.test(name)).sort()
const moduleDocstring = (name) => /^\/\*\*[\s\S]*?\*\/\n/.exec(readText(`src/${name}`))?.[0] ?? ""
const text = "// @barrel: Auto-generated exports. Do not edit manually.\n" +
  modules.map((name) => `\n${moduleDocstring(name)}export * as ${name.slice(0, -3)} from "./${name}"\n`).join("")

// A pattern cannot stand for these entries, because it would have to match sources, which the package does not contain.
const { exports } = JSON.parse(readText("package.json"))
const missing = modules.map((name) => `./${name.slice(0, -3)}`).filter((path) => !(path in exports))
if (missing.length > 0) {
  console.error(`Add to the exports of package.json: ${missing.join(", ")}`)
  process.exit(1)
}

if (process.argv.includes("--check")) {
  let current = ""
  try {
    current = readText("src/index.ts")
  } catch {}
  if (current !== text) {
    console.error("src/index.ts is out of date: run npm run barrel")
    process.exit(1)
  }
} else writeFileSync("src/index.ts", text)
