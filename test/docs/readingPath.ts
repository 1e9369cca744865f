/** The pages that lead from the tutorial to a deployed application, and the project that their reader builds. */
import { execFile } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { promisify } from "node:util"
import { assert, onTestFinished } from "vitest"
import { freePort } from "../support/freePort.ts"
import { skipUnless } from "../support/skipUnless.ts"
import { markdownBlocks, read, root } from "./documents.ts"
import { fileName, write } from "./programs.ts"

/** Returns the pages of the numbered list under a heading of docs/README.md. */
export const pagesOf = (heading: string) => {
  const list = read("docs/README.md").split(`## ${heading}\n\n`)[1]!.split("\n\n")[0]!
  return [...list.matchAll(/^\d+\. \[.+?\]\((.+?)\)/gm)].map(([, link]) => `docs/${link}`)
}

export const STARTER = "examples/starter"

const productionPath = pagesOf("Go to production")

/** The reader of the production pages works in the starter, and not in the tutorial's folder. */
const pathOf = (document: string) => productionPath.includes(document) ? productionPath : pagesOf("Learn servers")

export const env = { ...process.env, DATABASE_URL: undefined, NODE_NO_WARNINGS: "1" }

/** Writes the files that the reader has saved by the end of `document`. A later file replaces one with the same name. */
export const writeProject = (folder: string, document: string) => {
  if (productionPath.includes(document)) {
    for (const name of ["src", "dev"]) {
      fs.cpSync(path.join(root, STARTER, name), path.join(folder, name), { recursive: true })
    }
  }
  const pages = pathOf(document)
  for (const block of pages.slice(0, pages.indexOf(document) + 1).flatMap(markdownBlocks)) {
    const name = fileName(block)
    // `monitoring.nightly.test.ts` installs the OpenTelemetry SDK, and compiles the file that imports it.
    if (name !== undefined && !block.code.includes("@opentelemetry/")) write(path.join(folder, name), block.code)
  }
}

/** Saves the reader's files inside the repository, where they can import the package and its dependencies. */
export const openProject = (document: string, databaseUrl?: string) => {
  skipUnless("sh")
  const blocks = pathOf(document).flatMap(markdownBlocks)
  fs.mkdirSync(path.join(root, ".data"), { recursive: true })
  const cwd = fs.mkdtempSync(path.join(root, ".data", "project-"))
  onTestFinished(() => fs.rmSync(cwd, { recursive: true, force: true }))
  writeProject(cwd, document)
  /** Returns the first shell block of the path that starts with `start`, and the two blocks after it. */
  const step = (start: string) => {
    const index = blocks.findIndex(({ code, language }) => language === "sh" && code.startsWith(start))
    assert.isAtLeast(index, 0, `the path has no command ${start}`)
    return { script: blocks[index]!.code, output: blocks[index + 1]!.code, later: blocks[index + 2]?.code }
  }
  const shell = async (script: string) => {
    const PATH = `${path.dirname(process.execPath)}${path.delimiter}${process.env["PATH"]}`
    const options = { cwd, env: { ...env, DATABASE_URL: databaseUrl, PATH } }
    return (await promisify(execFile)("sh", ["-c", script], options)).stdout
  }
  /** Replaces texts in a file of the project. Fails if the file lacks one of them. */
  const edit = (name: string, ...edits: ReadonlyArray<readonly [from: string | RegExp, to: string]>) => {
    let code = fs.readFileSync(path.join(cwd, name), "utf8")
    for (const [from, to] of edits) {
      assert.notStrictEqual(code.replace(from, to), code, `${name} lacks ${from}`)
      code = code.replace(from, to)
    }
    write(path.join(cwd, name), code)
  }
  return { cwd, edit, step, shell }
}

/** Runs the script of the deployment guide on free ports, and checks its output. */
export const rehearseDeployment = async ({ shell, step }: ReturnType<typeof openProject>) => {
  const { output, script } = step("ready()")
  const ports: Record<string, number> = { 3001: await freePort(), 3002: await freePort() }
  assert.strictEqual(await shell(script.replaceAll(/300[12]/g, (port) => String(ports[port]))), output)
}
