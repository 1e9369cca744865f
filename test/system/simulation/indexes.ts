/**
 * A rolling deploy of a unique index: hosts without the index and with two of its versions change the same servers,
 * while an operator drops and so rebuilds it. Whenever `find` succeeds, it must agree with the states in its snapshot.
 * The version without the index can duplicate a key. The version that is never dropped must refuse every taken key.
 */
import { Effect, Layer, Random, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import type { World } from "../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "./retry.ts"

const SEATS = 10
const GUESTS = Array.from({ length: 6 }, (_, guest) => guest)

const Seat = Schema.NullOr(Schema.Int)

const options = {
  hosted: true,
  state: Schema.Struct({ seat: Seat }),
  messages: {
    Take: DgenServer.call({ payload: Seat, transactional: true }),
    Request: DgenServer.cast({ payload: Seat }),
    Seat: DgenServer.call({ success: Seat, transactional: true }),
    Leave: DgenServer.cast()
  }
} as const

/** Version 0 has no index. */
const makeVersion = (version: number) => {
  const seat = DgenServer.index(
    (state: typeof options.state.Type) => state.seat === null ? [] : [[state.seat]],
    { unique: true, version: Math.max(1, version) }
  )
  class Guest
    extends DgenServer.Service<Guest>()("Guest", { ...options, indexes: version > 0 ? { seat } : {} as never })
  {}
  const behaviour = Guest.behaviour({
    init: Effect.succeed({ seat: null }),
    handlers: {
      Take: (seat) => DgenServer.reply(undefined, { seat }),
      Request: (seat) => DgenServer.noReply({ seat }),
      Seat: (_, state) => DgenServer.reply(state.seat, state),
      Leave: () => DgenServer.noReply(DgenServer.terminate)
    }
  })
  return { Guest, behaviour }
}

const versions = [0, 1, 2].map(makeVersion)

export interface Observations {
  readonly problems: Array<string>
}

export const makeObservations = (): Observations => ({ problems: [] })

const inTenant = Effect.provide(Tenant.layer(["indexes"]))

const below = (limit: number) => Effect.map(Random.next, (value) => Math.floor(value * limit))

const delay = (maxMillis: number) => Effect.flatMap(below(maxMillis), (millis) => Effect.sleep(millis))

export const host = (version: number) =>
  Layer.launch(versions[version]!.Guest.layerHost(versions[version]!.behaviour)).pipe(
    Effect.retry(retryOnBackendError),
    inTenant
  )

/** Compares one version of the index with the states. Returns whether the index was ready. */
const compare = (observed: Observations, version: number) => {
  const { behaviour, Guest } = versions[version]!
  const snapshot = Effect.all([
    Guest.find("seat"),
    Effect.forEach(GUESTS, (guest) => behaviour.callTx("Seat", undefined, { tuid: [guest] }))
  ])
  return Tenant.transact(snapshot).pipe(
    Effect.map(([{ items }, seats]) => {
      const found = items.map(({ key, tuid }) => `${key[0]}:${tuid[0]}`).sort().join(" ")
      const stored = seats.flatMap((seat, guest) => seat === null ? [] : [`${seat}:${guest}`]).sort().join(" ")
      if (found !== stored) observed.problems.push(`version ${version} has ${found}, but the states have ${stored}`)
      return true
    }),
    Effect.catchTag(["IndexNotReady", "BackendError"], () => Effect.succeed(false))
  )
}

/** Takes a seat, and checks in the same transaction that it was free. */
const take = (observed: Observations, version: number, guest: number, seat: number) => {
  const { behaviour } = versions[version]!
  const seats = Effect.forEach(GUESTS, (other) => behaviour.callTx("Seat", undefined, { tuid: [other] }))
  return Effect.map(
    Tenant.transact(Effect.tap(seats, () => behaviour.callTx("Take", seat, { tuid: [guest] }))),
    (before) => {
      if (version === 2 && before[guest] !== seat && before.includes(seat)) {
        observed.problems.push(`guest ${guest} took the seat ${seat} of guest ${before.indexOf(seat)}`)
      }
    }
  )
}

/** Changes random servers in every way, and checks the index after each change. */
export const send = (observed: Observations, version: number, count: number) =>
  Effect.gen(function*() {
    const { Guest } = versions[version]!
    for (let step = 0; step < count; step++) {
      const [tuid, seat] = [[yield* below(GUESTS.length)], yield* below(SEATS)]
      const guest = yield* Guest.client({ tuid })
      const changes: ReadonlyArray<Effect.Effect<unknown, unknown, Tenant.Tenant>> = [
        guest.call("Take", seat),
        guest.castAll([["Request", seat], ["Request", (seat + 1) % SEATS], ["Request", (seat + 2) % SEATS]]),
        guest.castAll([["Request", seat], ["Leave"], ["Request", (seat + 1) % SEATS]]),
        take(observed, version, tuid[0]!, seat),
        guest.kill
      ]
      yield* Effect.exit(changes[yield* below(changes.length)]!)
      yield* compare(observed, 1 + (yield* below(2)))
      yield* delay(1_500)
    }
  }).pipe(inTenant)

export const drop = Effect.andThen(delay(20_000), Effect.exit(Admin.indexes.drop("Guest", "seat", 1))).pipe(inTenant)

/** Removes the duplicates that the version without the index has created. Both versions must then become ready. */
export const settle = (world: World, observed: Observations) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    yield* Effect.sleep("2 minutes")
    // A crash or a restore can have interrupted the drop.
    const first = (yield* Tenant.transact(Admin.indexes.list("Guest"))).find(({ version }) => version === 1)
    if (first?.status === "dropping") yield* Admin.indexes.drop("Guest", "seat", 1)
    const { behaviour } = versions[0]!
    const taken = new Set<number | null>()
    for (const guest of GUESTS) {
      const seat = yield* Tenant.transact(behaviour.callTx("Seat", undefined, { tuid: [guest] }))
      if (taken.has(seat)) yield* Tenant.transact(behaviour.callTx("Take", null, { tuid: [guest] }))
      taken.add(seat)
    }
    yield* Effect.sleep("2 minutes")
    for (const { status, version } of yield* Tenant.transact(Admin.indexes.list("Guest"))) {
      if (!(yield* compare(observed, version)) || status !== "ready") {
        observed.problems.push(`version ${version} did not become ready`)
      }
    }
    return observed.problems
  }).pipe(inTenant)
