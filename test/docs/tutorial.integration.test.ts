/** Follows the tutorial and the deployment guide as a reader does: saves their files, and runs their commands. */
import { spawn } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as path from "node:path"
import { assert, describe, it, onTestFinished } from "vitest"
import { markdownBlocks, read, root } from "./documents.ts"
import { fileName } from "./programs.ts"
import { env, openProject, pagesOf, rehearseDeployment, STARTER } from "./readingPath.ts"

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
  const document = "docs/guides/tutorial.md"

  it("the tutorial's commands print the documented output", { timeout: 180_000 }, async () => {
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

  it("the tutorial's test passes", { timeout: 60_000 }, async () => {
    const { shell, step } = openProject(document)
    const { output, script } = step("node --test")
    assert.include((await shell(`${script.trim()} --test-reporter=spec`)).replace(/ \([\d.]+ms\)/, ""), output)
  })
})

describe("the path to production", () => {
  it(
    "the deployment guide's script prints the documented output on SQLite",
    { timeout: 180_000 },
    async () => {
      const project = openProject("docs/operations/deploying.md", "sqlite:rehearsal.db")
      await rehearseDeployment(project)
      const check = project.step("npx effect-dgen deploy check").script
        .replace("npx effect-dgen", `node "${path.join(root, "src/internal/tools/cli/main.ts")}"`)
      assert.match(await project.shell(check), /checked 1 states.*\nno findings/)
    }
  )

  it("the pages on stores and deploying show the starter's files as they are", () => {
    const blocks = ["stores", "deploying"].flatMap((page) => markdownBlocks(`docs/operations/${page}.md`))
    const listings = blocks.filter(({ language }) => ["ts", "dockerfile"].includes(language))
    assert.isNotEmpty(listings)
    for (const block of listings) assert.strictEqual(block.code, read(`${STARTER}/${fileName(block) ?? "Dockerfile"}`))
  })

  it.each(["servers", "jobs", "workflows"])(
    "the path for %s has at most six pages, and leads on to production",
    (topic) => {
      assert.isAtMost(["README.md", ...pagesOf(`Learn ${topic}`)].length, 6)
      const pages = [`Learn ${topic}`, "Go to production"].flatMap(pagesOf)
      const targets = pages.slice(0, -1).map((page) => {
        const link = /\nNext: \[.+\]\((.+)\)\.\n$/.exec(read(page))?.[1]
        return link && path.posix.join(path.posix.dirname(page), link)
      })
      assert.deepStrictEqual(targets, pages.slice(1))
    }
  )
})

describe("the README and the indexes", () => {
  it.each(["docs/llms.txt", "docs/README.md"])("%s links to every page, and only to files that exist", (index) => {
    const linked = [...read(index).matchAll(/\]\((?!https:)([^)#]+)/g)].map((match) =>
      path.join(path.dirname(index), match[1]!)
    )
    const pages = fs.globSync("docs/*/*.md", { cwd: root, exclude: ["docs/decisions", "docs/site"] })
    assert.deepStrictEqual(pages.filter((page) => !linked.includes(page)), [])
    assert.deepStrictEqual(linked.filter((file) => !fs.existsSync(path.join(root, file))), [])
  })
})
