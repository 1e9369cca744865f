/** Assembles the TypeScript blocks of the documentation into modules. docs/internals/maintaining.md describes the info strings. */
import * as fs from "node:fs"
import * as path from "node:path"
import { type Block, docstringBlocks, markdown, markdownBlocks, sources } from "./documents.ts"

export const examples = sources.flatMap(docstringBlocks)
export const documents = markdown.flatMap(markdownBlocks)

export const hasAssertions = (block: Block) => block.language === "ts" && block.info === "import.meta.vitest"

export const named = (language: string, info: string): ReadonlyArray<Block> =>
  documents.filter((block) => block.language === language && block.info === info)

/** Returns the name of the program to which a block with the info string `uses <name>` is appended. */
export const usedProgram = (block: Block): string | undefined => /^uses (.+)/.exec(block.info)?.[1]

/** Returns the name of a block with the info string `file=<name>`. It can import the files of its own and earlier pages. */
export const fileName = (block: Block): string | undefined => /^file=(.+)/.exec(block.info)?.[1]

export const documentOf = (block: Block): string => block.location.replace(/:\d+$/, "").replaceAll(path.sep, "/")

/** The TypeScript blocks that the reader saves as files. tutorial.test.ts runs them. */
export const files = documents.filter((block) => block.language === "ts" && fileName(block) !== undefined)

const isProgramPart = (block: Block) =>
  block.language === "ts" && !["", "refused", "import.meta.vitest"].includes(block.info) &&
  usedProgram(block) === undefined && !files.includes(block)

/** Names of the programs in the Markdown documents. */
export const programs = [...new Set(documents.filter(isProgramPart).map((block) => block.info))]

export const programSource = (name: string): string => named("ts", name).map((block) => block.code).join("\n")

/** The TypeScript blocks that are neither part of a program nor files. Each is a module of its own. */
export const snippets = [...examples, ...documents].filter((block) =>
  block.language === "ts" && !isProgramPart(block) && !files.includes(block)
)

export const sourceOf = (snippet: Block): string => {
  const used = usedProgram(snippet)
  if (used !== undefined && !programs.includes(used)) {
    throw new Error(`${snippet.location}: there is no program ${used}`)
  }
  return `${used === undefined ? "" : programSource(used)}\n${snippet.code}\nexport {}\n`
}

export const moduleName = (block: Block): string => `${block.location.replace(/[^\w]+/g, "-")}.ts`

export const write = (file: string, code: string): string => {
  fs.mkdirSync(path.dirname(file), { recursive: true })
  fs.writeFileSync(file, code)
  return file
}
