/** `init` writes only to a new or empty folder. The package check installs and runs the project. */
import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import * as fs from "node:fs"
import * as path from "node:path"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { run } from "./run.ts"

const root = temporaryFolder()

const init = (name: string) => run(["init", path.join(root, name)], { write: () => true })

it.live("init writes a project through a symbolic link to an empty folder", () =>
  Effect.gen(function*() {
    fs.mkdirSync(path.join(root, "target"))
    fs.symlinkSync(path.join(root, "target"), path.join(root, "link"), "junction")
    yield* init("link")
    assert.includeMembers(fs.readdirSync(path.join(root, "target")), ["package.json", ".gitignore", "src"])
  }))

it.live("the project tells npm to refuse a Node that the library does not support", () =>
  Effect.gen(function*() {
    yield* init("engines")
    const { devEngines, engines } = JSON.parse(fs.readFileSync(path.join(root, "engines", "package.json"), "utf8"))
    assert.deepStrictEqual(devEngines, { runtime: { name: "node", version: engines.node } })
  }))

it.live("the project keeps its databases out of Git and of its image, with patterns that Docker accepts too", () =>
  Effect.gen(function*() {
    yield* init("ignored")
    for (const file of [".gitignore", ".dockerignore"]) {
      const patterns = fs.readFileSync(path.join(root, "ignored", file), "utf8").trim().split(/\r?\n/)
      // Git and Docker agree only on names and on `*`. For example, Docker refuses a class that begins with a hyphen.
      for (const pattern of patterns) assert.match(pattern, /^[\w.*-]+$/)
      const isIgnored = (name: string) => patterns.some((pattern) => path.matchesGlob(name, pattern))
      for (const name of ["dev.db", "dev.db-wal", "app.db.backup", "node_modules", ".env"]) {
        assert.isTrue(isIgnored(name), name)
      }
      for (const name of ["src", "package.json", "package-lock.json"]) assert.isFalse(isIgnored(name), name)
    }
  }))

it.live("init refuses a folder that has only a hidden file, and writes nothing", () =>
  Effect.gen(function*() {
    fs.mkdirSync(path.join(root, "used"))
    fs.writeFileSync(path.join(root, "used", ".env"), "")
    assert.include(String(yield* Effect.flip(init("used"))), "is not empty")
    assert.deepStrictEqual(fs.readdirSync(path.join(root, "used")), [".env"])
  }))

it.live(
  "init reports an empty folder that it cannot write to",
  () =>
    Effect.gen(function*() {
      skipUnless("POSIX users and permissions")
      fs.chmodSync(root, 0o755)
      fs.mkdirSync(path.join(root, "locked"), { mode: 0o555 })
      // Permissions do not apply to root.
      if (process.geteuid!() === 0) {
        yield* Effect.acquireRelease(
          Effect.sync(() => process.seteuid!(65_534)),
          () => Effect.sync(() => process.seteuid!(0))
        )
      }
      assert.match(String(yield* Effect.flip(init("locked"))), /cannot write a project to .*EACCES/)
    })
)
