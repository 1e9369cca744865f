/**
 * Workload for calls that assume that their idempotency key is new. Two hosts and a guest take turns at the same carts,
 * long enough to speculate, and now and then repeat a call of any process. Another process follows the events.
 */
import { Clock, Effect, Exit, Layer, Random, Stream } from "effect"
import { Tenant } from "effect-dgen"
import type { World } from "../../../src/testing/Simulation.ts"
import { add, Cart, type Hooks, layerHost, makeBehaviour, REMINDERS, stateOf } from "../../server/core/direct/carts.ts"
import { retryOnBackendError } from "./retry.ts"

const CARTS = [0, 1, 2]
const TURNS = 2
const CALLS_PER_TURN = 40
const DUPLICATE_CHANCE = 0.05

export const makeObservations = () => ({
  dueMillis: 0,
  sent: [] as Array<{ readonly cart: number; readonly item: string }>,
  replies: [] as Array<{ readonly cart: number; readonly item: string; readonly size: number }>,
  problems: [] as Array<string>,
  actions: [] as Array<string>,
  projected: new Set<string>(),
  followed: [] as Array<{ readonly cursor: string; readonly event: string }>,
  /** The runs of a handler for a call that already had its reply, in an attempt that assumed the key to be new. */
  speculatedDuplicates: 0
})

export type Observations = ReturnType<typeof makeObservations>

const inTenant = <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  effect.pipe(Effect.scoped, Effect.provide(Tenant.layer(["carts"])), Effect.retry(retryOnBackendError))

const hooksOf = (observed: Observations): Hooks => ({
  dueMillis: observed.dueMillis,
  onAction: (item) => observed.actions.push(item),
  onRun: (item, { hasSpeculated }) => {
    if (hasSpeculated && observed.replies.some((reply) => reply.item === item)) observed.speculatedDuplicates++
  }
})

const sendOne = Effect.fnUntraced(function*({ problems, replies, sent }: Observations) {
  const isDuplicate = sent.length > 0 && (yield* Random.next) < DUPLICATE_CHANCE
  if (!isDuplicate) sent.push({ cart: yield* Random.choice(CARTS), item: `${sent.length}` })
  const { cart, item } = isDuplicate ? sent[Math.floor((yield* Random.next) * sent.length)]! : sent.at(-1)!
  const exit = yield* add(cart, item).pipe(
    Effect.tapErrorTag("IdempotencyKeyReused", () => Effect.sync(() => problems.push(`${item} did not match itself`))),
    Effect.exit
  )
  if (Exit.isSuccess(exit)) replies.push({ cart, item, size: exit.value })
})

const shop = (observed: Observations) =>
  Effect.replicateEffect(
    Effect.flatMap(
      Random.next,
      (random) => Effect.delay(Effect.replicateEffect(sendOne(observed), CALLS_PER_TURN), random * 3_000)
    ),
    TURNS
  )

export const host = (observed: Observations, { shops }: { readonly shops: boolean }) =>
  inTenant(
    Effect.provide(Effect.andThen(shops ? shop(observed) : Effect.void, Effect.never), layerHost(hooksOf(observed)))
  )

export const guest = (observed: Observations) =>
  inTenant(Effect.provide(shop(observed), Cart.layerInline(makeBehaviour(hooksOf(observed)))))

/** Runs a projection, and follows the first cart. After a crash, it resumes from its last cursor. */
export const follow = ({ followed, projected }: Observations) =>
  inTenant(Effect.gen(function*() {
    yield* Layer.build(
      Cart.layerProjection("all", (batch) => Effect.sync(() => batch.forEach(({ event }) => projected.add(event))))
    )
    const { events } = yield* Cart.client({ tuid: [0] })
    yield* Stream.runForEach(
      events({ cursor: followed.at(-1)?.cursor }),
      (entry) => Effect.succeed(followed.push(entry))
    )
  }))

/** Stops the faults, waits until the reminders have fired, and returns the carts. */
export const settle = Effect.fnUntraced(function*(world: World, observed: Observations) {
  yield* world.stopFaults
  yield* world.spawn("last host", host(observed, { shops: false }))
  yield* Effect.sleep(Math.max(0, observed.dueMillis - (yield* Clock.currentTimeMillis)) + 120_000)
  return yield* inTenant(Effect.forEach(CARTS, stateOf))
})

/** Returns the violated invariants. */
export const check = (
  { actions, followed, problems: found, projected, replies }: Observations,
  carts: Effect.Success<ReturnType<typeof settle>>
): ReadonlyArray<string> => {
  const problems = [...found]
  const all = carts.flatMap(({ items }) => items)
  if (new Set(all).size < all.length) problems.push("an item was added twice")
  for (const { cart, item, size } of replies) {
    if (carts[cart]!.items[size - 1] !== item) problems.push(`${item} got the reply ${size}, which is not its place`)
  }
  if (new Set(actions).size < actions.length) problems.push("an action ran twice")
  for (const item of actions) if (!all.includes(item)) problems.push(`the action of ${item} ran, but it was not added`)
  for (const { items, reminded } of carts) {
    const latest = reminded.slice(-REMINDERS).join()
    if (latest !== items.slice(-REMINDERS).join()) problems.push(`the last reminders were ${latest}, after ${items}`)
  }
  if (followed.map(({ event }) => event).join() !== carts[0]!.items.join()) problems.push("the follower missed events")
  if (projected.size !== all.length) problems.push(`the projection got ${projected.size} of ${all.length} events`)
  return problems
}
