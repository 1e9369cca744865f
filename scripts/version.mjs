// Copies the version of package.json into the library's code, after `changeset version` has raised it.
import { writeFileSync } from "node:fs"
import { readText } from "./portable.mjs"

const FILE = "src/internal/base/platform/version.ts"

const { version } = JSON.parse(readText("package.json"))
writeFileSync(FILE, readText(FILE).replace(/(?<=VERSION = )".*"/, JSON.stringify(version)))
