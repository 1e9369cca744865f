/** Checks the documentation: examples run, programs compile, and invalid code fails with the documented error. */
import { execFile } from "node:child_process"
import * as fs from "node:fs"
import { createRequire } from "node:module"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { pathToFileURL } from "node:url"
import { promisify } from "node:util"
import { afterAll, assert, beforeAll, describe, it } from "vitest"
import { temporaryFolder } from "../support/temporary.ts"
import { NIGHTLY } from "../support/tier.ts"
import { MISTAKES, MISTAKES_SOURCE } from "./compilerMessages.ts"
import { type Block, markdown, read, root, sources, tests, withAssertions } from "./documents.ts"
import {
  documentOf,
  examples,
  files,
  hasAssertions,
  moduleName,
  named,
  programs,
  programSource,
  snippets,
  sourceOf,
  write
} from "./programs.ts"
import { writeProject } from "./readingPath.ts"

/** A git-ignored folder inside the project, so that code blocks can import the package and its dependencies. */
const folder = path.join(root, ".data", `docs-${process.pid}`)

const blockFile = (block: Block, kind: string): string => path.join(folder, kind, moduleName(block))

const run = promisify(execFile)

beforeAll(() => fs.mkdirSync(folder, { recursive: true }))
afterAll(() => fs.rmSync(folder, { recursive: true, force: true }))

describe("examples in docstrings", () => {
  for (const block of examples.filter(hasAssertions)) {
    it(`the example at ${block.location} returns the documented values`, async () => {
      const { code, comparisons } = withAssertions(block)
      assert.isAbove(comparisons, 0, "the example has no assertion: add a line // => value")
      await import(/* @vite-ignore */ pathToFileURL(write(blockFile(block, "run"), code)).href)
    })
  }
})

describe("assertions in docstring examples", () => {
  const example = (code: string) => withAssertions({ language: "ts", info: "", code, location: "nowhere" })
  const runs = (name: string, code: string) =>
    import(/* @vite-ignore */ pathToFileURL(write(path.join(folder, "run", `${name}.ts`), example(code).code)).href)

  it("a // => assertion checks the value of a multi-line statement or of a constant", async () => {
    await runs(
      "kept",
      "const a = [1].map(\n  (x) => x + 1\n)\n// => [2]\na.concat(\n  3\n)\n// => [2, 3]\n1 + 1 // => 2\n"
    )
  })
  it("a // => assertion fails if the value differs", async () => {
    for (
      const [index, code] of ["1 + 1\n// => 3\n", "1 + 1 // => 3", "const a = { b: 1 }\n// => { b: 2 }\n"].entries()
    ) {
      const error = await runs(`broken-${index}`, code).then(() => undefined, (cause: Error) => cause)
      assert.match(String(error), /nowhere: \/\/ => /)
    }
  })
  it("a // => assertion without a preceding expression is rejected", () => {
    assert.throws(() => example("// => 1\n"), /nothing to compare/)
    assert.throws(() => example("if (a) {\n}\n// => 1\n"), /nothing to compare/)
  })
})

const MISTAKES_FILE = "mistakes.ts"

describe("type checking of code blocks", () => {
  let output: string

  beforeAll(async () => {
    const config = {
      extends: path.join(root, "tsconfig.json"),
      include: ["**/*.ts"],
      compilerOptions: {
        tsBuildInfoFile: null,
        composite: false,
        incremental: false,
        noUnusedLocals: false,
        typeRoots: [path.join(root, "node_modules", "@types")]
      }
    }
    write(path.join(folder, "types", "tsconfig.json"), JSON.stringify(config))
    for (const name of programs) write(path.join(folder, "types", `${name}.ts`), programSource(name))
    for (const document of new Set(files.map(documentOf))) writeProject(path.join(folder, "types", document), document)
    for (const block of snippets) write(blockFile(block, "types"), sourceOf(block))
    write(path.join(folder, "types", MISTAKES_FILE), MISTAKES_SOURCE)
    const manifest = createRequire(import.meta.url).resolve("typescript/package.json")
    const { bin } = JSON.parse(fs.readFileSync(manifest, "utf8"))
    const tsc = path.join(path.dirname(manifest), bin.tsc)
    output = await run(process.execPath, [tsc, "--pretty", "false", "-p", path.join(folder, "types")], { cwd: root })
      .then(({ stdout }) => stdout, (failed: { readonly stdout: string }) => failed.stdout)
  })

  /** Splits the compiler output into one entry per error. */
  const errors = () => output.split(/^(?=\S)/m).filter((text) => text.trim() !== "")
  const rejected = named("ts", "refused")
  const blockFileName = (block: Block) => path.basename(blockFile(block, "types"))

  it("all TypeScript blocks in the documentation compile, except those marked as invalid", () => {
    const invalidFiles = [MISTAKES_FILE, ...rejected.map(blockFileName)]
    const unexpected = errors().filter((text) => !invalidFiles.some((file) => text.includes(file)))
    assert.deepStrictEqual(unexpected, [])
  })

  it("the compiler explains each common mistake of a handler in one short line, however the handler is written", () => {
    const found = errors().filter((text) => text.includes(MISTAKES_FILE))
    const expected = Object.entries(MISTAKES).flatMap(([text, statements]) => statements.map(() => text))
    expected.forEach((explanation, index) => {
      assert.include(found[index], `${MISTAKES_FILE}(${index + 1},`)
      const text = found[index]!.slice(found[index]!.indexOf("error TS")).trim()
      assert.include(text, `"${explanation}`)
      assert.notMatch(text, /\n|does not exist/)
      assert.isBelow(text.length, 250, text)
    })
    assert.lengthOf(found, expected.length)
  })

  it("each block marked as invalid fails to compile with the documented message", () => {
    const messages = named("text", "refused")
    assert.isAbove(rejected.length, 0)
    assert.strictEqual(messages.length, rejected.length)
    rejected.forEach((block, index) => {
      const blockErrors = errors().filter((text) => text.includes(blockFileName(block)))
      assert.strictEqual(blockErrors.length, 1, block.location)
      // The page wraps the compiler's one line.
      assert.include(blockErrors[0], messages[index]!.code.trim().replaceAll("\n", " "))
    })
  })
})

/** Checks that no row of the erasure guide's database contains the erased id, and that the search finds the other id. */
const assertErased = (filename: string) => {
  const database = new DatabaseSync(filename, { readOnly: true })
  const rows = database.prepare("SELECT k, v FROM kv").all()
    .map(({ k, v }) => Buffer.concat([k as Uint8Array, v as Uint8Array]).toString("latin1"))
  database.close()
  assert.deepStrictEqual(rows.filter((row) => row.includes("user-ada")), [])
  assert.isNotEmpty(rows.filter((row) => row.includes("user-bob")))
}

describe("output of documented programs", () => {
  const workingFolders = temporaryFolder()

  for (const name of programs) {
    const blocks = named("ts", name)
    if (blocks.some((block) => block.whyNotRun !== undefined)) continue
    const tier = documentOf(blocks[0]!) === "README.md" || name === "howToErasure" ? {} : NIGHTLY
    it(`the program ${name} prints the documented output`, tier, async () => {
      const file = write(path.join(folder, "run", `${name}.ts`), programSource(name))
      const cwd = fs.mkdtempSync(path.join(workingFolders, "program-"))
      const { stderr, stdout } = await run(process.execPath, [file], { cwd, timeout: 100_000 })
      assert.strictEqual(stderr, "")
      assert.strictEqual(stdout, named("text", name)[0]?.code ?? "")
      if (name === "howToErasure") assertErased(path.join(cwd, "tickets.db"))
    })
  }
})

/** Returns the tests that a document cites, as pairs of test file and verbatim title. */
const citedTests = (text: string): ReadonlyArray<{ readonly source: string; readonly title: string }> =>
  [
    ...text.replaceAll(/\s+/g, " ").matchAll(
      /`((?:test|src)\/[\w./]+\.ts)`(?: \([^)]*\))?: ((?:"[^"]+"(?:; )?)+)/g
    )
  ]
    .flatMap((match) => [...match[2]!.matchAll(/"([^"]+)"/g)].map((title) => ({ source: match[1]!, title: title[1]! })))

const testExists = ({ source, title }: { readonly source: string; readonly title: string }): boolean =>
  fs.existsSync(path.join(root, source)) && [`"${title}"`, `\`${title}\``].some((text) => read(source).includes(text))

describe("tests cited in documents", () => {
  for (const file of markdown) {
    it(`every test cited in ${file} exists`, () => {
      const missing = citedTests(read(file)).filter((test) => !testExists(test))
      assert.deepStrictEqual(missing, [])
    })
  }
})

describe("rule citations", () => {
  const rules = new Set(
    [...read(path.join("docs", "decisions", "0000-rules.md")).matchAll(/^- \*\*([A-Z]\d+)\*\*/gm)].map((match) =>
      match[1]!
    )
  )
  const RULE_CITATION = /\brules? ((?:[A-Z]\d+(?:, | and | to )?)+)/g
  const citedRules = (file: string): ReadonlyArray<string> =>
    [...read(file).matchAll(RULE_CITATION)].flatMap((match) => match[1]!.match(/[A-Z]\d+/g)!)

  it("every rule cited in the sources and tests exists", () => {
    const unknown = [...sources, ...tests].flatMap((file) =>
      citedRules(file).filter((rule) => !rules.has(rule)).map((rule) => `${file}: ${rule}`)
    )
    assert.isAbove(tests.flatMap(citedRules).length, 0)
    assert.deepStrictEqual(unknown, [])
  })
})

describe("documented telemetry names", () => {
  const named = (row: RegExp) =>
    [...read(path.join("docs", "reference", "telemetry.md")).matchAll(row)].map((match) => match[1]!)
  const code = sources.map(read).join("\n")

  it("all metrics listed in the reference exist in the sources", () => {
    const names = named(/^\| `(effect_dgen_\w+)` /gm)
    assert.isAbove(names.length, 0)
    assert.deepStrictEqual(names.filter((name) => !code.includes(`"${name}"`)), [])
  })
})
