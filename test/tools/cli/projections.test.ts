/** The CLI lists, resets, removes and copies projections. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schedule } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import {
  appendToList,
  Brief,
  caughtUp,
  emit,
  Feed,
  run,
  status,
  storedList,
  untilAttempts
} from "../../server/extensions/projections/feed.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until } from "../../support/until.ts"
import { run as runCli } from "./run.ts"

let filename = ""

/** A tenant in a new store, which `cli` then uses. */
const app = Layer.suspend(() => {
  filename = path.join(temporaryFolder(), "projections.db")
  return Layer.merge(Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename })), Logger.layer([]))
})

const cli = (...args: ReadonlyArray<string>) =>
  runCli([...args, "--store", `sqlite:${filename}`, "--tenant", "app"], { write: () => true })

it.live("the CLI shows the lag and error of a projection, and resets or removes it only after confirmation", () =>
  Effect.gen(function*() {
    yield* emit([0, 1])
    const stop = yield* run(Feed.layerProjection("p", () => Effect.fail(new Error("the index is down"))))
    yield* Effect.andThen(untilAttempts(1), stop)
    assert.match(yield* cli("projections", "list"), /Feed +p +no +2 .* the index is down/)
    assert.deepInclude(yield* Effect.flip(cli("projections", "reset", "Feed", "p")), { _tag: "NotConfirmed" })
    assert.deepInclude(yield* Effect.flip(cli("projections", "remove", "Feed", "q")), { _tag: "NameNotFound" })
    yield* cli("projections", "reset", "Feed", "p", "--yes")
    assert.notInclude(yield* cli("projections", "list", "--definition", "Feed", "--json"), "the index is down")
    yield* cli("projections", "remove", "Feed", "p", "--yes")
    assert.notInclude(yield* cli("projections", "list"), "Feed")
  }).pipe(Effect.scoped, Effect.provide(app)))

it.live("the CLI names the event at which a projection fails, retries it, and skips only that event", () =>
  Effect.gen(function*() {
    yield* emit([7], "ada")
    yield* run(Feed.layerProjection("p", () => Effect.fail("bad"), { retry: Schedule.recurs(0) }))
    const { cursor } = (yield* untilAttempts(1)).event!
    assert.match(yield* cli("projections", "list"), new RegExp(`\\["ada"\\] +${cursor} +.*bad`))
    yield* Effect.andThen(cli("projections", "retry", "Feed", "p"), untilAttempts(2))
    const skip = (...flags: ReadonlyArray<string>) => cli("projections", "skip", "Feed", "p", cursor, ...flags)
    assert.deepInclude(yield* Effect.flip(skip()), { _tag: "NotConfirmed" })
    assert.include(yield* skip("--yes"), "skipped one event")
    assert.deepInclude<object>(yield* Effect.flip(skip("--yes")), { _tag: "OperationRefused", reason: "notFailing" })
  }).pipe(Effect.scoped, Effect.provide(app)))

it.live("the CLI resets a projection whose events have expired only with --force", () =>
  Effect.gen(function*() {
    yield* run(Brief.layerProjection("p", () => Effect.void))
    yield* Effect.andThen(emit([0]), until(status(), ({ hasExpiredEvents }) => hasExpiredEvents))
    assert.include((yield* Effect.flip(cli("projections", "reset", "Feed", "p", "--yes"))).message, "pass --force")
    assert.include(yield* cli("projections", "reset", "Feed", "p", "--yes", "--force"), "Reset the projection p")
  }).pipe(Effect.scoped, Effect.provide(app)))

it.live("a projection continues at its cursor in a copy of its tenant", () =>
  Effect.gen(function*() {
    const [from, to] = [path.join(temporaryFolder(), "from.db"), path.join(temporaryFolder(), "to.db")]
    const inStore = (filename: string) =>
      Effect.provide(Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename })))
    const project = Effect.scoped(Effect.andThen(run(Feed.layerProjectionTx("p", appendToList)), caughtUp()))
    yield* inStore(from)(Effect.all([emit([0, 1]), project, emit([2])]))
    yield* runCli(["copy", "--from", `sqlite:${from}`, "--to", `sqlite:${to}`, "--tenant", "app"], {
      write: () => true
    })
    const [, , list] = yield* inStore(to)(Effect.all([emit([3]), project, storedList]))
    assert.deepStrictEqual(list, [0, 1, 2, 3])
  }))
