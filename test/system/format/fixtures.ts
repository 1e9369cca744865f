/** The saved stores in `fixtures/` (rule U2). */
import * as fs from "node:fs"
import { readText } from "../../../scripts/portable.mjs"
import { FORMAT_VERSION } from "../../../src/internal/backend/shared/format.ts"

const FOLDER = new URL("fixtures/", import.meta.url)

/** The names of all fixtures. Each is a format version, optionally followed by a hyphen and a label. */
export const FIXTURES: ReadonlyArray<string> = fs.readdirSync(FOLDER).filter((name) => /^\d/.test(name))

/** The default is the current format's fixture without a label, with which the tests compare what the library writes. */
export const fileOf = (name: string, fixture = String(FORMAT_VERSION)): URL => new URL(`${fixture}/${name}`, FOLDER)

export const read = (name: string, fixture?: string): string => readText(fileOf(name, fixture), "latin1")

export const readDumps = (
  fixture?: string
): Array<string> => [read("running.txt", fixture), read("crashed.txt", fixture)]

/** The message of every test that finds a difference from a fixture. */
export const ADVICE =
  `This changes the stored format ${FORMAT_VERSION}, in which users have data. Undo the change, or make it an addition ` +
  "that older code may ignore (decision 33). Otherwise raise FORMAT_VERSION and ship a migration (test/README.md)"
