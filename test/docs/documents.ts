/** Extracts fenced code blocks from docstrings and Markdown files, and turns their `// =>` comments into assertions. */
import * as fs from "node:fs"
import * as path from "node:path"
import { readText } from "../../scripts/portable.mjs"

export const root = path.dirname(path.dirname(import.meta.dirname))

/** A fenced code block. `info` is the text after the language, and `location` is the file and line. */
export interface Block {
  readonly language: string
  readonly info: string
  readonly code: string
  readonly location: string
  /** The reason in a `<!-- not run: reason -->` comment before the block. Such a block is only compiled. */
  readonly whyNotRun?: string | undefined
}

const filesUnder = (folder: string, extension: string): ReadonlyArray<string> =>
  fs.globSync(`${folder}/**/*${extension}`, { cwd: root, exclude: ["docs/site", "docs/api-report.md"] })
    .map((file) => file.replaceAll(path.sep, "/"))
    .sort()

export const sources = filesUnder("src", ".ts")
export const tests = filesUnder("test", ".ts")
export const markdown = [
  ...fs.readdirSync(root).filter((name) => name.endsWith(".md")).sort(),
  ".github/SECURITY.md",
  "bench/README.md",
  "examples/README.md",
  ...["docs", "src", "test"].flatMap((folder) => filesUnder(folder, ".md"))
]

export const read = (file: string): string => readText(path.join(root, file))

/** Returns the fenced blocks in `text`, which starts at line number `line` of `file`. */
const parseBlocks = (file: string, text: string, line = 1): ReadonlyArray<Block> =>
  [...text.matchAll(/^( *)```(\w+)[ \t]*(.*)\n([\s\S]*?)^\1```$/gm)].map((match) => ({
    language: match[2] === "typescript" ? "ts" : match[2]!,
    info: match[3]!.trim(),
    code: match[4]!.replace(new RegExp(`^${match[1]}`, "gm"), ""),
    whyNotRun: /^ *<!-- not run: (.+) -->$/.exec(text.slice(0, match.index).trimEnd().split("\n").at(-1)!)?.[1],
    location: `${file}:${line + text.slice(0, match.index).split("\n").length - 1}`
  }))

export const markdownBlocks = (file: string): ReadonlyArray<Block> => parseBlocks(file, read(file))

/** Returns the fenced blocks in the docstrings of a source file. */
export const docstringBlocks = (file: string): ReadonlyArray<Block> => {
  const text = read(file)
  return [...text.matchAll(/^[ \t]*\/\*\*\n[\s\S]*?\*\//gm)].flatMap((comment) =>
    parseBlocks(
      file,
      comment[0].split("\n").map((line) => line.replace(/^\s*\* ?/, "")).join("\n"),
      text.slice(0, comment.index).split("\n").length
    )
  )
}

/**
 * Returns the block's code with an assertion for each `// => value` comment. The comment follows a statement, on the
 * same line or the next. The statement must start in the first column.
 */
export const withAssertions = (block: Block): { readonly code: string; readonly comparisons: number } => {
  const out: Array<string> = []
  let comparisons = 0
  for (const line of block.code.split("\n")) {
    const expectation = /^(.*?)\s*\/\/ => (.*)$/.exec(line)
    if (expectation === null) {
      out.push(line)
      continue
    }
    const [, rest, expected] = expectation as unknown as [string, string, string]
    if (rest !== "") out.push(rest)
    let begin = out.length - 1
    while (begin > 0 && /^(?:$|[\s)\]}.])/.test(out[begin]!)) begin--
    const statement = out.splice(begin).join("\n").trim()
    const name = /^const (\w+)/.exec(statement)?.[1]
    if (statement === "" || (name === undefined && /^(?:export|import|if|for|let|class|\/\/)\b/.test(statement))) {
      throw new Error(`${block.location}: nothing to compare with ${expected}`)
    }
    if (name !== undefined) out.push(statement)
    const actual = name ?? statement
    out.push(
      `$assert.deepStrictEqual(${actual}, (${expected}), ${JSON.stringify(`${block.location}: // => ${expected}`)})`
    )
    comparisons++
  }
  return { code: `import { assert as $assert } from "vitest"\n${out.join("\n")}`, comparisons }
}
