/** The patches that turn this release into a next one with the same format (decision 33). */
import type { Patch } from "../../support/patches.ts"

/** The value of each new field, and of each row of a new table. */
export const MARK = "written by the next release"

/** The changed function counts its calls in this sequence, which the test creates. */
export const CALLS = "public.calls_of_the_new_body"

const mark = JSON.stringify(MARK)

/** Returns a statement that writes a row of the table "added" under a prefix. */
const setAdded = (prefix: string) =>
  `tx.set(Uint8Array.of(...${prefix}, 2, ...Buffer.from("added"), 0), Buffer.from(${mark}))`

const insertAfter = (file: string, text: string, added: string): Patch => ({ file, text, replacement: text + added })

export const NEXT_RELEASE: ReadonlyArray<Patch> = [
  // A changed function body, and its revision.
  insertAfter(
    "backend/postgres/sql/commitSteps.ts",
    "has_rejections boolean; ${WRITE_VARIABLES}\nBEGIN",
    ` PERFORM nextval('${CALLS}');`
  ),
  insertAfter("backend/postgres/opening/schema.ts", "export const ROUTINES_REVISION = ", "1 + "),

  // New fields.
  {
    file: "server/storage/rows/header.ts",
    text: "while (fields.length > REQUIRED_FIELDS",
    replacement: `fields.push(${mark})\nwhile (false`
  },
  {
    file: "queue/envelope.ts",
    text: "...optionalFields(envelope)",
    replacement: `...[...optionalFields(envelope), null, null, null].slice(0, 3), ${mark}`
  },
  insertAfter("jobs/storage/row.ts", "const optional: Array<unknown> = [", `"added", ${mark}`),
  insertAfter("jobs/storage/row.ts", "    encodeOptionalFields(row)", `, ...isPlaceholder(row.order) ? [] : [${mark}]`),
  insertAfter("executions/signals.ts", "revision: (before?.revision ?? 0) + 1", `, added: ${mark}`),

  // New tables: of the tenant, of each server, and of each execution.
  insertAfter(
    "server/storage/state/stateWrite.ts",
    "tx.set(keys.header, bytes)",
    `; ${setAdded("[...tx.prefix, 0x15, 1]")}; ${setAdded("keys.prefix")}`
  ),
  insertAfter(
    "executions/signals.ts",
    "tx.set(key, packValue(after))",
    `; ${setAdded("keyOf(tx, address, \"history\")")}`
  )
]
