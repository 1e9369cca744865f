import { assert, it } from "@effect/vitest"
import { execFile } from "node:child_process"
import { promisify } from "node:util"

const PROGRAM = `
  const { Effect } = await import("effect")
  const { Tenant } = await import("effect-dgen")
  console.log(JSON.stringify([
    Effect.gen === (await import("effect/Effect")).gen,
    Tenant.layer === (await import("../../src/Tenant.ts")).layer,
    import.meta.resolve("effect-dgen").endsWith("/src/index.ts")
  ]))`

it("a child process uses the bundle if the run has one, and has one copy of the library and of Effect", async () => {
  const { stdout } = await promisify(execFile)(process.execPath, ["-e", PROGRAM], { cwd: import.meta.dirname })
  assert.deepStrictEqual(JSON.parse(stdout), [true, true, process.env.EFFECT_DGEN_TEST_BUNDLE === undefined])
})
