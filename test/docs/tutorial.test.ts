/** Follows the tutorial and the deployment guide as a reader does: saves their files, and runs their commands. */
import { execFile, spawn } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as path from "node:path"
import { promisify } from "node:util"
import { assert, describe, it, onTestFinished } from "vitest"
import { freePort } from "../postgres/throwawayServer.ts"
import { SLOW } from "../support/tier.ts"
import { markdownBlocks, read, root } from "./documents.ts"

const run = promisify(execFile)
const env = { ...process.env, DATABASE_URL: undefined, NODE_NO_WARNINGS: "1" }

/** Saves a document's files inside the repository, where they can import the package and its dependencies. */
const openProject = (document: string) => {
  const blocks = markdownBlocks(document)
  fs.mkdirSync(path.join(root, ".data"), { recursive: true })
  const cwd = fs.mkdtempSync(path.join(root, ".data", "project-"))
  onTestFinished(() => fs.rmSync(cwd, { recursive: true, force: true }))
  for (const { code, info } of blocks) {
    if (info.startsWith("file=")) fs.writeFileSync(path.join(cwd, info.slice("file=".length)), code)
  }
  /** Returns the shell block that starts with `start`, and the two blocks after it. */
  const step = (start: string) => {
    const index = blocks.findIndex(({ code, language }) => language === "sh" && code.startsWith(start))
    assert.isAtLeast(index, 0, `${document} has no command ${start}`)
    return { script: blocks[index]!.code, output: blocks[index + 1]!.code, later: blocks[index + 2]?.code }
  }
  const shell = async (script: string) => {
    const PATH = `${path.dirname(process.execPath)}${path.delimiter}${process.env["PATH"]}`
    return (await run("sh", ["-c", script], { cwd, env: { ...env, PATH } })).stdout
  }
  return { cwd, step, shell }
}

const startHost = (cwd: string) => {
  const child = spawn(process.execPath, ["host.ts"], { cwd, env, stdio: ["ignore", "pipe", "inherit"] })
  onTestFinished(() => void child.kill("SIGKILL"))
  const chunks = child.stdout.setEncoding("utf8")[Symbol.asyncIterator]()
  return {
    expectOutput: async (expected: string) => {
      let output = ""
      while (output.length < expected.length) output += (await chunks.next()).value ?? "(the host has exited)"
      assert.strictEqual(output, expected)
    },
    stop: () => {
      child.kill("SIGINT")
      return once(child, "exit")
    }
  }
}

describe("the tutorial", () => {
  const document = path.join("docs", "guides", "tutorial.md")

  it("the tutorial's commands print the documented output", { ...SLOW, timeout: 180_000 }, async () => {
    const { cwd, shell, step } = openProject(document)
    const follow = async (start: string) => assert.strictEqual(await shell(step(start).script), step(start).output)

    const host = startHost(cwd)
    await host.expectOutput(step("node host.ts").output)
    await follow("node reserve.ts hamlet ada")
    await host.expectOutput(step("node reserve.ts hamlet ada").later!)
    await host.stop()
    await follow("node add-seats.ts")
    await startHost(cwd).expectOutput(step("node host.ts").output)
    await follow("node reserve.ts hamlet bob")
  })

  it("the tutorial's test passes", { ...SLOW, timeout: 60_000 }, async () => {
    const { shell, step } = openProject(document)
    const { output, script } = step("node --test")
    assert.include((await shell(`${script.trim()} --test-reporter=spec`)).replace(/ \([\d.]+ms\)/, ""), output)
  })
})

describe("the deployment guide", () => {
  it("the rolling deploy prints the documented output", { ...SLOW, timeout: 180_000 }, async () => {
    const { shell, step } = openProject(path.join("docs", "operations", "deploying.md"))
    const { output, script } = step("ready()")
    const ports: Record<string, number> = { 3001: await freePort(), 3002: await freePort() }
    const onFreePorts = script.replaceAll(/300[12]/g, (port) => String(ports[port]))
    assert.strictEqual(await shell(onFreePorts), output)
  })
})

describe("the README and the indexes", () => {
  it("the README's chart shows the figures of docs/reference/benchmarks.md", async () => {
    await run(process.execPath, [path.join("scripts", "benchmarkChart.mjs"), "--check"], { cwd: root })
  })

  it.each(["llms.txt", "docs/README.md"])("%s links to every page, and only to files that exist", (index) => {
    const linked = [...read(index).matchAll(/\]\(([^)#]+)/g)].map((match) => path.join(path.dirname(index), match[1]!))
    const pages = fs.globSync("docs/*/*.md", { cwd: root, exclude: ["docs/decisions"] })
    assert.deepStrictEqual(pages.filter((page) => !linked.includes(page)), [])
    assert.deepStrictEqual(linked.filter((file) => !fs.existsSync(path.join(root, file))), [])
  })
})
