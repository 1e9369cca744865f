/** Runs the TypeScript blocks that docs.test.ts only compiles: those that are neither programs nor have assertions. */
import { type ChildProcess, execFile, fork } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { afterAll, assert, describe, expect, it } from "vitest"
import { temporaryFolder } from "../support/temporary.ts"
import { type Block, root } from "./documents.ts"
import { documentOf, documents, files, hasAssertions, moduleName, snippets, sourceOf, write } from "./programs.ts"
import { USAGE, USAGE_HELPERS } from "./snippetUsage.ts"

/** The number of blocks with a `<!-- not run: reason -->` comment in each document. */
const NOT_RUN: Readonly<Record<string, number>> = {
  "docs/how-to/sql-transactions.md": 3,
  "docs/operations/backups.md": 1
}

const TIME_LIMIT_MILLIS = 100_000

/** Inside the project, so that the modules can import the package and its dependencies. */
const folder = path.join(root, ".data", `snippets-${process.pid}`)
const workingFolders = temporaryFolder()
const emptyFolder = () => fs.mkdtempSync(path.join(workingFolders, "snippet-"))

let child: ChildProcess | undefined

afterAll(() => {
  child?.kill("SIGKILL")
  fs.rmSync(folder, { recursive: true, force: true })
})

/** Evaluates a module in the shared child process. A failure ends that process, and the next module starts another. */
const evaluate = (file: string, limitMillis = TIME_LIMIT_MILLIS) =>
  new Promise<void>((resolve, reject) => {
    const current = child ??= fork(path.join(import.meta.dirname, "snippetChild.ts"), { execArgv: [], silent: true })
    let output = ""
    for (const stream of [current.stdout!, current.stderr!]) {
      stream.removeAllListeners("data").on("data", (data) => output += data)
    }
    const timer = setTimeout(() => {
      output += `The snippet did not end within ${limitMillis} ms.`
      current.kill("SIGKILL")
    }, limitMillis)
    current.removeAllListeners("close").once("close", () => {
      clearTimeout(timer)
      child = undefined
      reject(new Error(output))
    })
    current.once("message", () => {
      clearTimeout(timer)
      resolve()
    })
    current.send({ cwd: emptyFolder(), file })
  })

const runNode = (...args: Array<string>) =>
  new Promise<void>((resolve, reject) =>
    execFile(
      process.execPath,
      args,
      { cwd: emptyFolder(), timeout: TIME_LIMIT_MILLIS },
      (error, stdout, stderr) => error === null ? resolve() : reject(new Error(stdout + stderr))
    )
  )

const defines = (block: Block, name: string) => new RegExp(`^(?:export )?const ${name}\\b`, "m").test(block.code)

const withUsage = (block: Block): string => {
  const usage = Object.entries(USAGE[documentOf(block)] ?? {}).filter(([name]) => defines(block, name))
  return [sourceOf(block), ...usage.length > 0 ? [USAGE_HELPERS] : [], ...usage.map(([, code]) => code)].join("\n")
}

const runnable = snippets.filter((block) =>
  block.info !== "refused" && !hasAssertions(block) && block.whyNotRun === undefined
)
const usesVitest = (block: Block) => /from "(?:@effect\/)?vitest"/.test(sourceOf(block))

describe("snippets in the documentation", () => {
  for (const block of runnable.filter((block) => !usesVitest(block))) {
    it(`the snippet at ${block.location} runs`, () => {
      const file = write(path.join(folder, moduleName(block)), withUsage(block))
      // Node's test runner reports its result when the process ends.
      return block.code.includes(`from "node:test"`) ? runNode(file) : evaluate(file)
    })
  }

  it("the snippets that are Vitest tests pass", async () => {
    const tests = path.join(folder, "vitest")
    for (const block of runnable.filter(usesVitest)) {
      write(path.join(tests, moduleName(block)), `process.chdir(${JSON.stringify(emptyFolder())})\n${sourceOf(block)}`)
    }
    const test = {
      include: ["*.ts"],
      isolate: false,
      maxWorkers: 1,
      testTimeout: TIME_LIMIT_MILLIS,
      experimental: { viteModuleRunner: false }
    }
    write(path.join(tests, "vitest.config.mjs"), `export default ${JSON.stringify({ test })}`)
    await runNode(path.join(root, "node_modules", "vitest", "vitest.mjs"), "run", "--root", tests)
  })

  it("only the counted blocks are marked as not run", () => {
    const counts: Record<string, number> = {}
    for (const block of new Set([...documents, ...snippets])) {
      if (block.whyNotRun !== undefined) counts[documentOf(block)] = (counts[documentOf(block)] ?? 0) + 1
    }
    assert.deepStrictEqual(counts, NOT_RUN)
  })

  it("only the documents that a test follows have blocks that are files", () => {
    assert.deepStrictEqual(
      [...new Set(files.map(documentOf))],
      [
        "docs/guides/tutorial.md",
        "docs/how-to/bullmq.md",
        "docs/how-to/heavy-work.md",
        "docs/how-to/nextjs.md",
        "docs/operations/deploying.md",
        "docs/operations/monitoring.md",
        "docs/operations/stores.md"
      ]
    )
  })

  it("no block uses declare in place of a value", () => {
    const declaring = [...documents, ...snippets].filter((block) =>
      /^declare (?:const|let|function|class) /m.test(block.code)
    )
    assert.deepStrictEqual(declaring.map((block) => block.location), [])
  })

  it("each entry of the usage table belongs to exactly one snippet", () => {
    const unmatched = Object.entries(USAGE).flatMap(([document, usage]) =>
      Object.keys(usage).filter((name) =>
        runnable.filter((block) => documentOf(block) === document && defines(block, name)).length !== 1
      )
    )
    assert.deepStrictEqual(unmatched, [])
  })
})

describe("the snippet runner", () => {
  const module = (name: string, code: string) => write(path.join(folder, `${name}.ts`), code)

  it("a snippet that throws fails with its error", () =>
    expect(evaluate(module("throws", `throw new Error("broken")`))).rejects.toThrow("broken"))

  it("a snippet that never ends fails at the time limit", () =>
    expect(evaluate(module("endless", "for (;;) {}"), 500)).rejects.toThrow("did not end"))

  it("a snippet whose main program fails is reported", () =>
    expect(evaluate(module(
      "main",
      `import * as NodeRuntime from "@effect/platform-node/NodeRuntime"
       import * as Effect from "effect/Effect"
       NodeRuntime.runMain(Effect.fail("broken"))`
    ))).rejects.toThrow("exited with code 1"))
})
