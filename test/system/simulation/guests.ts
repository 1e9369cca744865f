/**
 * Workload for guests. Hosts and `layerInline` processes of two state versions call a few servers with
 * short queues, while a new host starts, is rolled back and starts again, and guests are killed.
 *
 * 1. Each message is handled exactly once and in its sender's order, and a rejected one never.
 * 2. The timer, cast or durable action of each handled call follows exactly once, and so does no other.
 * 3. A subscriber sees only prefixes of the final state, and in the end that state.
 * 4. An ordinary action runs at most once, and only for a handled call. A guest answers no call that requests one.
 *    The two versions request it for different calls.
 */
import { Effect, Exit, Option, Random, Stream } from "effect"
import { Admin, Tenant } from "effect-dgen"
import * as Check from "../../../src/testing/Check.ts"
import type { World } from "../../../src/testing/Simulation.ts"
import { makeNotebooks } from "../../server/hosting/notebooks.ts"
import { retryOnBackendError } from "./retry.ts"

const IDS = [0, 1, 2]

const SUFFIXES = { Add: undefined, Remind: "due", Repeat: "again", Mail: "sent", Shout: "again" } as const
const TAGS = Object.keys(SUFFIXES) as Array<keyof typeof SUFFIXES>

export const makeObservations = () => ({
  servers: IDS.map(() => ({
    acknowledged: new Map<string, Array<string>>(),
    rejected: new Set<string>(),
    emitted: [] as Array<ReadonlyArray<string>>
  })),
  /** The lines whose ordinary action has run. */
  announced: [] as Array<string>,
  problems: [] as Array<string>,
  /** Number of sends so far. A process that restarts therefore repeats no line. */
  sends: 0,
  /** The results that calls of `layerInline` processes have had. */
  results: new Set<string>()
})

export type Observations = ReturnType<typeof makeObservations>

export const tenant = Tenant.layer(["guests"])

const below = (limit: number) => Effect.map(Random.next, (value) => Math.floor(value * limit))

const makeProcess = (observed: Observations, role: "host" | "guest", version: 1 | 2) => {
  const announces = (line: string) => line.startsWith("Shout") && Number(line.split(" ")[1]) % (version + 1) === 0
  const sideEffect = (line: string) => Effect.delay(Effect.sync(() => void observed.announced.push(line)), 50)
  return { ...makeNotebooks(role, version, { announces, sideEffect }), announces }
}

type Process = ReturnType<typeof makeProcess>

/** Sends a call or a cast, and resends a call that has an idempotency key. */
const sendOne = Effect.fnUntraced(function*(observed: Observations, process: Process, id: number, sender: string) {
  const { announces, Book } = process
  const [book, tag] = [yield* Book.client({ tuid: [id] }), TAGS[yield* below(TAGS.length)]!]
  const line = `${++observed.sends}`
  const { acknowledged, rejected } = observed.servers[id]!
  const kind = yield* below(5)
  const call = book.call(tag, `${tag} ${line}`, { timeout: "1 minute", ...kind === 0 && { idempotencyKey: line } })
  const send: Effect.Effect<string, { readonly _tag: string }> = kind === 1
    ? Effect.as(book.cast("Note", `Add ${line}`), "cast")
    : call
  const sent = kind === 1 ? `Add ${line}` : `${tag} ${line}`
  const exit = yield* Effect.exit(send)
  const result = Exit.isSuccess(exit) ? exit.value : Option.getOrUndefined(Exit.findErrorOption(exit))?._tag
  if (Exit.isSuccess(exit)) acknowledged.set(sender, [...acknowledged.get(sender) ?? [], sent])
  if (result === "guest" && announces(sent)) observed.problems.push(`a guest answered ${sent}, which has an action`)
  if (kind === 0) yield* Effect.ignore(call)
  else if (result === "QueueFull") rejected.add(sent)
  return result
})

/** Sends single messages, runs of messages to one server, and bursts that exceed `maxQueueLength`. */
const send = Effect.fnUntraced(function*(observed: Observations, process: Process, name: string, steps: number) {
  const results = new Set<string | undefined>()
  for (let step = 0; step < steps; step++) {
    const [id, kind] = [yield* below(IDS.length), yield* below(6)]
    const sendAs = (sender: string) => Effect.map(sendOne(observed, process, id, sender), (it) => results.add(it))
    if (kind > 0) yield* Effect.replicateEffect(sendAs(name), kind)
    else yield* Effect.forEach(Array(9).keys(), (index) => sendAs(`${name} ${index}`), { concurrency: "unbounded" })
    yield* Effect.sleep(yield* below(3_000))
  }
  return results
})

export const host = (observed: Observations, name: string, version: 1 | 2) => {
  const process = makeProcess(observed, "host", version)
  return Effect.andThen(send(observed, process, name, 3), Effect.never).pipe(
    Effect.provide(process.layerHost({ maxResident: 2 })),
    Effect.retry(retryOnBackendError),
    Effect.provide(tenant)
  )
}

export const guest = (observed: Observations, name: string, version: 1 | 2, steps: number) => {
  const process = makeProcess(observed, "guest", version)
  return send(observed, process, name, steps).pipe(
    Effect.map((results) => results.forEach((result) => observed.results.add(`${result}`))),
    Effect.provide(process.layerInline),
    Effect.provide(tenant),
    Effect.retry(retryOnBackendError)
  )
}

const { Book } = makeNotebooks("reader", 2)

export const subscribe = (observed: Observations) =>
  Effect.forEach(IDS, (id) =>
    Effect.flatMap(
      Book.client({ tuid: [id] }),
      ({ changes }) =>
        Stream.runForEach(changes, (it) => Effect.sync(() => observed.servers[id]!.emitted.push(it?.lines ?? [])))
    ), { concurrency: "unbounded" }).pipe(Effect.provide(tenant), Effect.retry(retryOnBackendError))

/** Checks invariant 2. */
const checkLaterWork = (lines: ReadonlyArray<string>): ReadonlyArray<string> =>
  lines.flatMap((line, position) => {
    const [tag, number, suffix] = line.split(" ") as [keyof typeof SUFFIXES, string, string?]
    if (suffix !== undefined) {
      return lines.slice(0, position).includes(`${tag} ${number}`)
        ? []
        : [`${line} has no cause`]
    }
    return tag === "Add" || lines.includes(`${line} ${SUFFIXES[tag]}`) ? [] : [`the later work of ${line} was lost`]
  })

export const settle = (world: World, observed: Observations) =>
  Effect.gen(function*() {
    yield* Effect.andThen(world.stopFaults, Effect.sleep("3 minutes"))
    const { announced, problems } = observed
    const handled: Array<string> = []
    for (const [id, server] of observed.servers.entries()) {
      const book = yield* Book.client({ tuid: [id] })
      // The call also ends a load failure, which an old host records while every new host is frozen.
      yield* Effect.andThen(book.call("Add", "Add last"), Effect.sleep("1 second"))
      const { lines } = (yield* book.state)!
      problems.push(...Check.exactlyOnce(server, lines), ...checkLaterWork(lines))
      handled.push(...lines)
      const isPrefix = (seen: ReadonlyArray<string>) => seen.every((line, position) => line === lines[position])
      if (!server.emitted.every(isPrefix) || server.emitted.at(-1)?.length !== lines.length) {
        problems.push(`the subscriber of ${id} did not follow its state`)
      }
    }
    problems.push(...Check.actions(announced, handled, { all: false }))
    const { items } = yield* Tenant.transact(Admin.servers.list({ stuck: true }))
    return [...problems, ...items.map(({ stuck, tuid }) => `${tuid.text} is stuck: ${stuck}`)]
  }).pipe(Effect.provide(tenant))
