/**
 * Reads the dashboard's built page when the library runs from source. In the package, `scripts/package/build.mjs` replaces this
 * module with one that contains the files.
 */
import * as fs from "node:fs"

/** Returns the text of a file. Throws if it has not been built, as in a fresh clone. */
export const readBuiltFile = (name: string): string => {
  const file = new URL(`../../../../dist/dashboard/${name}`, import.meta.url)
  if (!fs.existsSync(file)) throw new Error(`the dashboard's file ${file.pathname} is missing: run npm run build`)
  return fs.readFileSync(file, "utf8")
}
