/** The files in `fixtures/<format version>/` (rule U2). */
import { readText } from "../../../scripts/portable.mjs"
import { FORMAT_VERSION } from "../../../src/internal/backend/shared/format.ts"

const FOLDER = new URL("fixtures/", import.meta.url)

/** The format of the first release. */
const FIRST_FORMAT = 22

export const FORMATS = Array.from({ length: FORMAT_VERSION - FIRST_FORMAT + 1 }, (_, index) => FIRST_FORMAT + index)

export const fileOf = (name: string, format = FORMAT_VERSION) => new URL(`${format}/${name}`, FOLDER)

export const read = (name: string, format?: number): string => readText(fileOf(name, format), "latin1")

export const readDumps = (format?: number) => [read("running.txt", format), read("crashed.txt", format)]

/** The message of every test that finds a difference from a fixture. */
export const ADVICE =
  `This changes the stored format ${FORMAT_VERSION}. Undo the change, or make it an addition that ` +
  "older code may ignore (decision 33). Otherwise run `npm run fixtures`. If it refuses, because the format has been " +
  "released, first raise FORMAT_VERSION and ship a migration (test/README.md)"
