// Installs the package in both ways that the README gives, and runs the README's programs and the CLI in each project.
import assert from "node:assert/strict"
import { mkdirSync, writeFileSync } from "node:fs"
import { join } from "node:path"
import { pathToFileURL } from "node:url"
import { markdownBlocks } from "../../test/docs/documents.ts"
import { readText } from "../portable.mjs"
import { folder, install, run } from "./tarball.mjs"

const { peerDependencies } = JSON.parse(readText("package.json"))

const codeOf = (language, ...infos) =>
  markdownBlocks("README.md").filter((block) => block.language === language && infos.includes(block.info))
    .map(({ code }) => code).join("\n")

/** The README appends its job and its workflow to the program with the carts, and shows only the output of the carts. */
const PROGRAMS = {
  "cart.mts": {
    code: codeOf("ts", "carts", "uses carts"),
    output: `${codeOf("text", "carts")}mailing ada@example.org\nwelcoming ada\nreminding ada\n`
  },
  "order.mts": { code: codeOf("ts", "model"), output: codeOf("text", "model") }
}

/** Commits the working tree to a new repository, so that the check includes uncommitted changes. Returns its URL. */
const commitWorkingTree = () => {
  const repository = join(folder, "effect-dgen.git")
  const settings = ["user.name=check", "user.email=check@example.org", "commit.gpgSign=false"]
  const options = [...settings.flatMap((setting) => ["-c", setting]), "--git-dir", repository, "--work-tree", "."]
  run("git init", "git", ["init", "--bare", repository])
  run("git add", "git", [...options, "add", "--all"])
  run("git commit", "git", [...options, "commit", "--quiet", "--no-verify", "--message", "Check"])
  return `git+${pathToFileURL(repository)}`
}

/** Throws unless a project can install the package from `tarball`, and from Git, and then run what the README shows. */
export const checkReadme = (tarball) => {
  for (const [route, source] of Object.entries({ tarball, Git: commitWorkingTree() })) {
    const project = join(folder, `readme-${route}`)
    mkdirSync(project)
    writeFileSync(join(project, "package.json"), "{}")
    install(project, source, `effect@${peerDependencies.effect}`)
    for (const [file, { code, output }] of Object.entries(PROGRAMS)) {
      writeFileSync(join(project, file), code)
      assert.equal(run(`${file} (${route})`, "node", [file], project), output)
    }
    const list = ["--no", "effect-dgen", "servers", "list", "--store", "sqlite:shop.db", "--tenant", "shop"]
    assert.match(run(`the CLI (${route})`, "npx", list, project), /ada/)
    console.log(`The README's programs run after an installation (${route})`)
  }
}
