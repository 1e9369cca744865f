/** Finds the commands that messages, documents and examples name. */
import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import * as fs from "node:fs"
import * as path from "node:path"
import { readText } from "../../../scripts/portable.mjs"
import { commandWords } from "../../../src/internal/tools/admin/display/wording.ts"
import { subcommandsOf } from "./subcommands.ts"

const root = path.join(import.meta.dirname, "../../..")

const FILES = fs.globSync(["{src,examples,scripts}/**/*.{ts,mjs,md}", "docs/**/*.md", "README.md"], {
  cwd: root,
  exclude: ["**/node_modules", "docs/decisions", "docs/site", "docs/api-report.md"]
})

const findMentions = (file: string) => {
  const text = readText(path.join(root, file))
  const operations = file.startsWith(path.join("src", "internal", "tools", "admin"))
    ? Array.from(text.matchAll(/(?<![.\w])(?:command|run|flag)\("(\w+\.\w+)"/g), ([, name]) => commandWords(name!))
    : []
  // A backtick after `(` or `=` begins a template literal.
  const spelled = text.matchAll(/(?:(?<![(=]\s*)`|npx |[Rr]un |\()effect-dgen ([a-z][a-z-]*)(?: ([a-z][a-z-]*))?/g)
  return [...operations, ...Array.from(spelled, (match) => match.slice(1))]
    .map(([noun, verb]) => ({ file, noun: noun!, verb: verb as string | undefined }))
}

it.live("every command that a message, a document or an example names exists", () =>
  Effect.gen(function*() {
    const verbs = new Map<string, ReadonlyArray<string | undefined>>()
    for (const noun of yield* subcommandsOf()) verbs.set(noun, yield* subcommandsOf(noun))
    const mentions = FILES.flatMap(findMentions)
    assert.isAbove(mentions.length, 100)
    const unknown = mentions.filter(({ noun, verb }) =>
      verbs.get(noun)?.length !== 0 && !verbs.get(noun)?.includes(verb)
    )
    assert.deepStrictEqual(unknown, [])
  }))
