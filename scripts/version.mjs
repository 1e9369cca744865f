// Copies the version of package.json into the files that repeat it, after `changeset version` has raised it.
import { writeFileSync } from "node:fs"
import { readText } from "./portable.mjs"

const PLACES = {
  "src/internal/base/platform/version.ts": /(?<=VERSION = ")[^"]+/g,
  "package-lock.json": /(?<="name": "effect-dgen",\s+"version": ")[^"]+/g,
  "README.md": /(?<=effect-dgen-)\d\S*(?=\.tgz)/g
}

const { version } = JSON.parse(readText("package.json"))
for (const [file, place] of Object.entries(PLACES)) writeFileSync(file, readText(file).replace(place, version))
