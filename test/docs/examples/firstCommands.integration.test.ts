/** Runs each example, and the commands of each README, in a clean folder. */
import { execFileSync, spawnSync } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { assert, beforeEach, describe, it, onTestFinished } from "vitest"
import { temporaryDatabase } from "../../backend/postgres/sharedServer.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { NIGHTLY } from "../../support/tier.ts"
import { markdownBlocks, read, root } from "../documents.ts"
import { makeClone, runCommands } from "./shell.ts"

beforeEach(() => skipUnless("sh", "signals", "symbolic links"))

const database = temporaryDatabase()
const parent = temporaryFolder()

/** Each test removes its own folders, because all clones and installations together exceed the time limit of one hook. */
const newFolder = () => {
  const folder = fs.mkdtempSync(path.join(parent, "clean-"))
  onTestFinished(() => fs.rmSync(folder, { recursive: true, force: true, maxRetries: 10 }))
  return folder
}

const { version } = JSON.parse(read("package.json"))

const blocksOf = (file: string) => {
  const blocks = markdownBlocks(file).filter(({ language }) => language === "sh")
  assert.isNotEmpty(blocks, file)
  return blocks.map(({ code }) => code.trim().replaceAll("\\\n", "").split("\n"))
}

const isScript = (command: string) => /^(\w+=\S+ )*npm (start|test|run)\b/.test(command)

const inlineScriptsOf = (file: string) =>
  Array.from(read(file).matchAll(/`(npm [^`\n]+)`/g), ([, command]) => command!).filter(isScript)

const [readmeScripts, readmeProjects] = [true, false].map((areScripts) =>
  blocksOf("README.md").filter((block) => block.every(isScript) === areScripts)
)

const isInstall = (command: string) => command.startsWith("npm install")

const install = readmeProjects!.find((block) => block.some(isInstall))!

describe("in a fresh clone", () => {
  const commands = new Set([
    ...[...readmeScripts!, ...blocksOf("examples/README.md")].flat(),
    ...["README.md", "examples/README.md"].flatMap(inlineScriptsOf)
  ])

  const adapt = (command: string) =>
    command
      .replace("postgres://USER:PASSWORD@HOST/DATABASE", () => `'${database.url}'`)
      // One file shows that the tests start. All of them would take minutes.
      .replace(/^npm test$/, "npm test -- test/docs/links.test.ts")

  const runExample = (...args: ReadonlyArray<string>) =>
    spawnSync(process.execPath, [path.join(root, "scripts", "example.mjs"), ...args], { encoding: "utf8" })

  it("a wrong or missing name lists the examples, and a README has the command of each, so that each is run here", () => {
    const documented = [...commands].flatMap((command) =>
      command === "npm start" ? "tour" : /npm run example -- (\S+)/.exec(command)?.[1] ?? []
    )
    for (const { status, stderr } of [runExample(), runExample("support")]) {
      assert.strictEqual(status, 1)
      assert.sameMembers(/^Names: (.+)/m.exec(stderr)![1]!.split(", "), [...new Set(documented)])
    }
  })

  it("an example gets the arguments after its name, and its failure is that of the script", () => {
    const project = path.join(newFolder(), "my app")
    assert.strictEqual(runExample("starter", project).status, 0)
    assert.isTrue(fs.existsSync(path.join(project, "package.json")))
    assert.notStrictEqual(runExample("starter", project).status, 0)
  })

  it("npm start works as the first command in a clone, and the command that it prints opens the dashboard", () => {
    const output = markdownBlocks("examples/README.md").find(({ info }) => info === "start")!.code
    const dashboard = output.trim().split("\n").at(-1)!.trim()
    return runCommands(makeClone(newFolder()), ["npm start", `${dashboard} --port 0`])
  })

  it("installing a clone's dependencies builds nothing, and installing it in another project builds it", () => {
    const [clone, project] = [newFolder(), newFolder()]
    fs.cpSync(path.join(root, "scripts"), path.join(clone, "scripts"), { recursive: true })
    const scripts = { prepare: JSON.parse(read("package.json")).scripts.prepare, build: "echo has built" }
    fs.writeFileSync(path.join(clone, "package.json"), JSON.stringify({ scripts }))
    const prepareFrom = (cwd: string) =>
      execFileSync("npm", ["run", "--silent", "--prefix", clone, "prepare"], { cwd, encoding: "utf8" })
    assert.deepStrictEqual([prepareFrom(clone), prepareFrom(project)], ["", "has built\n"])
  })

  for (const command of [...commands].filter((command) => command !== "npm start")) {
    it(`${command} works as the first command in a clone`, NIGHTLY, async () => {
      await runCommands(makeClone(newFolder()), [adapt(command)])
    })
  }

  it("the starter runs after the README's installation from a clone", NIGHTLY, () => {
    const create = inlineScriptsOf("README.md").find((command) => command.includes("starter"))!
    return runCommands(makeClone(newFolder()), [create, `cd ${create.split(" ").at(-1)}`, ...install, "npm run dev"])
  })
})

describe("with the packed package in place of the published one", NIGHTLY, () => {
  const tarball = path.join(parent, `effect-dgen-${version}.tgz`)

  const pack = async () => {
    if (!fs.existsSync(tarball)) await runCommands(makeClone(newFolder()), [`npm pack --pack-destination ${parent}`])
  }

  const adapt = (command: string) =>
    command
      .replace(`./${path.basename(tarball)}`, "effect-dgen")
      .replace(/^npm install( effect-dgen)?/, `npm install ${tarball}`)
      .replace(/^npx effect-dgen init/, `npx --yes --package ${tarball} effect-dgen init`)
      .replace(`"$DATABASE_URL"`, "sqlite:app.db")

  for (const block of readmeProjects!.filter((block) => block !== install)) {
    it(`the README's commands from ${block[0]} on work in an empty folder`, async () => {
      await pack()
      const folder = newFolder()
      // A block that runs the README's program needs that file, and the installation.
      const [, file] = /^node (\S+)$/.exec(block[0]!) ?? []
      const program = markdownBlocks("README.md").find(({ info }) => info === "carts")!
      if (file !== undefined) fs.writeFileSync(path.join(folder, file), program.code)
      await runCommands(folder, [...file === undefined ? [] : install.filter(isInstall), ...block].map(adapt))
    })
  }

  const STARTER = "examples/starter/README.md"

  const inStarter = async (commands: ReadonlyArray<string>) => {
    await pack()
    await runCommands(newFolder(), ["npx effect-dgen init my-app", "cd my-app", ...commands].map(adapt))
  }

  // The later blocks use the application that the first one starts.
  it("the commands of the starter's README work in their order, apart from those that need Docker", () =>
    inStarter(blocksOf(STARTER).flat().filter((command) => !command.startsWith("docker "))))

  for (const command of new Set(inlineScriptsOf(STARTER))) {
    it(`${command} works as the first command in an installed starter`, () => inStarter(["npm install", command]))
  }
})
