/** The CLI and the dashboard address a server by its definition and its tuid. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import { accounts } from "../../server/hosting/accounts.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { serveAndSignIn, test, tuidParam } from "../dashboard/support.ts"
import { run } from "./run.ts"

const filename = path.join(temporaryFolder(), "addresses.db")

const Store = Tenant.layer(["app"]).pipe(Layer.provideMerge(SqliteBackend.layer({ filename })))

/** Creates `Cart ["ada"]` and `Mailbox ["ada"]`, each with its definition's name as its state. */
const createTwoServers = Effect.forEach(
  ["Cart", "Mailbox"],
  (name) => Effect.tap(accounts(name, true).open(["ada"]), (account) => account.call("Append", name))
)

const runJson = (...args: ReadonlyArray<string>) =>
  Effect.map(
    run([...args, "--store", `sqlite:${filename}`, "--tenant", "app", "--json"], { write: () => true }),
    (text) => text.trim().split("\n").map((line): any => JSON.parse(line))
  )

it.live("the CLI shows and kills only the server of the named definition when two servers share a tuid", () =>
  Effect.gen(function*() {
    const servers = yield* createTwoServers
    assert.deepStrictEqual((yield* runJson("servers", "list")).map(({ definition }) => definition), [
      "Cart",
      "Mailbox",
      undefined
    ])
    assert.deepStrictEqual((yield* runJson("servers", "get", "Mailbox", "ada"))[0].state.value, ["Mailbox"])
    yield* runJson("servers", "kill", "Cart", "ada", "--yes")
    assert.deepStrictEqual(yield* Effect.forEach(servers, ({ state }) => state), [undefined, ["Mailbox"]])
  }).pipe(Effect.scoped, Effect.provide(Store)))

it.live("the CLI purges only the servers of the named definition, and only after confirmation", () =>
  Effect.gen(function*() {
    const [cart, mailbox] = yield* createTwoServers
    assert.strictEqual(
      (yield* Effect.flip(runJson("servers", "purge", "Cart", "--prefix", "ada")))._tag,
      "NotConfirmed"
    )
    assert.isDefined(yield* cart!.state)
    assert.deepStrictEqual(yield* runJson("servers", "purge", "Cart", "--prefix", "ada", "--yes"), [{
      result: 1,
      message: "Purged 1 server."
    }])
    assert.isUndefined(yield* cart!.state)
    assert.isDefined(yield* mailbox!.state)
  }).pipe(Effect.scoped, Effect.provide(Store)))

test(
  "the dashboard shows and kills only the server of the named definition when two servers share a tuid",
  Effect.gen(function*() {
    const servers = yield* createTwoServers
    const { query, mutate } = yield* serveAndSignIn()
    assert.deepStrictEqual((yield* query("servers")).json.items.map((row: any) => row.definition), ["Cart", "Mailbox"])
    const { state } = (yield* query(`server?definition=Mailbox&tuid=${tuidParam("ada")}`)).json.server
    assert.deepStrictEqual(state.value, ["Mailbox"])
    assert.strictEqual((yield* mutate({ operation: "servers.kill", tuid: "[\"ada\"]" })).status, 400)
    assert.strictEqual(
      (yield* mutate({ operation: "servers.kill", definition: "Cart", tuid: "[\"ada\"]" })).status,
      200
    )
    assert.deepStrictEqual(yield* Effect.forEach(servers, ({ state }) => state), [undefined, ["Mailbox"]])
  })
)
