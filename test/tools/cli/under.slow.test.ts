/** Tests the commands that cover every tenant under a path. */
import { assert, it } from "@effect/vitest"
import { Cause, Effect, Exit, Layer, Logger } from "effect"
import { Admin, Backend, SqliteBackend, Tenant } from "effect-dgen"
import * as fs from "node:fs"
import * as path from "node:path"
import { Readable } from "node:stream"
import { copyKey } from "../../../src/internal/store/keys/layout.ts"
import { exitCodeFor } from "../../../src/internal/tools/cli/errors.ts"
import { runTo } from "../../../src/internal/tools/cli/rootCommand.ts"
import { write } from "../../support/driver.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { storeWork } from "../deployment/stored.ts"

const folder = temporaryFolder()
let count = 0

const TENANTS = ["customers/acme", "customers/eu/initech", "customers/globex"]

const inTenant = <A, E>(name: string, effect: Effect.Effect<A, E, Tenant.Tenant>) =>
  Effect.provide(effect, Tenant.layer(name.split("/")))

type Cli = (args: string, answer?: string) => Effect.Effect<{ code: number; out: string; err: string }>

const test = (title: string, body: (cli: Cli) => Effect.gen.Return<void, unknown, Backend.Backend>) =>
  it.live(title, () => {
    const filename = path.join(folder, `${count++}.db`)
    const cli: Cli = Effect.fnUntraced(function*(args, answer) {
      const text = { out: "", err: "" }
      const exit = yield* Effect.exit(runTo([...args.split("|"), "--store", `sqlite:${filename}`], {
        out: { write: (chunk) => text.out += chunk },
        err: { write: (chunk) => text.err += chunk },
        input: answer === undefined ? undefined : Readable.from([`${answer}\n`])
      }))
      return { ...text, code: Exit.isSuccess(exit) ? 0 : exitCodeFor(Cause.squash(exit.cause)) }
    })
    return Effect.forEach([...TENANTS, "internal"], (name) => inTenant(name, Effect.void)).pipe(
      Effect.andThen(Effect.gen(() => body(cli))),
      Effect.provide(Layer.merge(SqliteBackend.layer({ filename }), Logger.layer([])))
    )
  })

const pause = (name: string) => inTenant(name, Tenant.transact(Admin.tenants.pause()))

const pausedOf = (names: ReadonlyArray<string>) =>
  Effect.filter(names, (name) => inTenant(name, Effect.map(Admin.tenants.problems(), ({ items }) => items.length > 0)))

/** An unfinished copy cannot be opened. */
const damage = Effect.fnUntraced(function*(name: string) {
  const backend = yield* Backend.Backend
  const key = copyKey(yield* backend.directory.open(name.split("/")))
  yield* write(backend, { op: "set", key, value: Uint8Array.of(1) })
})

const linesOf = (text: string) => text.split("\n").filter((line) => line !== "")

test("tenants problems --under names the tenant in each line, also as JSON", function*(cli) {
  yield* pause("customers/globex")
  const { code, out } = yield* cli("tenants|problems|--under|customers")
  assert.deepStrictEqual([code, [...new Set(linesOf(out).map((line) => line.split(": ")[0]))]], [0, TENANTS])
  assert.match(out, /^customers\/acme: no problems found$[^]*^customers\/globex: .*paused/m)
  const rows = linesOf((yield* cli("tenants|problems|--under|customers|--json")).out).map((line) => JSON.parse(line))
  assert.deepStrictEqual(
    rows.map(({ problems, tenant }) => [tenant.join("/"), problems]),
    [[TENANTS[0], 0], [TENANTS[1], 0], [TENANTS[2], undefined], [TENANTS[2], 1]]
  )
})

test("tenants pause --under pauses and audits each tenant below the path, and no other", function*(cli) {
  const { code, out } = yield* cli("tenants|pause|--under|customers")
  assert.deepStrictEqual([code, linesOf(out).map((line) => line.split(": Paused")[0])], [0, TENANTS])
  assert.deepStrictEqual(yield* pausedOf([...TENANTS, "internal"]), TENANTS)
  const audit = yield* inTenant(TENANTS[1]!, Tenant.transact(Admin.audit.list()))
  assert.deepStrictEqual(audit.items.map(({ operation }) => operation), ["tenants.pause"])
})

test("tenants resume --under lists the paused tenants and asks first", function*(cli) {
  const paused = ["customers/acme", "customers/globex"]
  const resume = "tenants|resume|--under|customers"
  yield* Effect.forEach(paused, pause)
  for (const answer of [undefined, "n"]) {
    const { code, out } = yield* cli(resume, answer)
    assert.deepStrictEqual([code, linesOf(out)], [4, paused.map((name) => `${name}: paused`)])
    assert.deepStrictEqual(yield* pausedOf(TENANTS), paused)
  }
  const { code, err, out } = yield* cli(resume, "y")
  assert.include(err, "Resume 2 paused tenants?")
  assert.deepStrictEqual([code, linesOf(out).slice(2)], [0, paused.map((name) => `${name}: Resumed the tenant.`)])
  assert.deepStrictEqual(yield* cli(resume), { code: 0, out: "", err: "No paused tenant was found.\n" })
  yield* Effect.andThen(pause(paused[0]!), cli(`${resume}|--yes`))
  assert.deepStrictEqual(yield* pausedOf(TENANTS), [])
})

const SHOP = new URL("../deployment/shop.ts", import.meta.url)
const edited = path.join(folder, "edited.mjs")
fs.writeFileSync(edited, `import { makeShop } from "${SHOP}"\nexport default makeShop("rename Remind").layer`)

const COMMANDS = {
  "tenants problems": ["tenants|problems", 1],
  "tenants pause": ["tenants|pause", 1],
  "tenants resume": ["tenants|resume|--yes", 1],
  "deploy check": [`deploy|check|${edited}`, 6]
} as const

for (const [name, [command, failureCode]] of Object.entries(COMMANDS)) {
  test(`${name} --under goes on after a tenant that fails, and then fails`, function*(cli) {
    yield* Effect.andThen(pause("customers/globex"), damage("customers/acme"))
    const { code, err, out } = yield* cli(`${command}|--under|customers`)
    assert.match(err, /^customers\/acme: .*unfinished copy/m)
    assert.match(out, /^customers\/globex: /m)
    assert.strictEqual(code, failureCode)
  })

  test(`${name} --under fails for a path without tenants, and together with --tenant`, function*(cli) {
    const flags = ["--under|custmers", "--under|customers/acme", "--under|customers|--tenant|internal"]
    const results = yield* Effect.forEach(flags, (flag) => cli(`${command}|${flag}`))
    assert.deepStrictEqual(results.map(({ code, out }) => [code, out]), [[3, ""], [3, ""], [2, ""]])
    assert.isFalse(yield* Admin.tenants.exists(["custmers"]))
  })
}

test("deploy check --under names the tenant whose work the code would break, and exits with 5", function*(cli) {
  yield* inTenant("customers/acme", storeWork)
  const { code, out } = yield* cli(`deploy|check|${edited}|--under|customers`)
  assert.match(out, /^customers\/acme: finding +Cart \(timer\)[^]*^customers\/globex: no findings$/m)
  assert.strictEqual(code, 5)
})
