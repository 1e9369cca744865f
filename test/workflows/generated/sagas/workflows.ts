/** Turns a generated saga into workflows, with the recipes of the guides. Each succeeds with the receipts that it relies on. */
import { Effect, Fiber, Layer, Option, Schedule, Schema } from "effect"
import { DgenWorkflow, Jobs } from "effect-dgen"
import { Activity, DurableDeferred, Workflow, type WorkflowEngine } from "effect/workflow"
import { type Choice, FINALIZER, type Group, type Node, nodesOf, type Request, RESULT, type Saga } from "./program.ts"
import { type Answer, type Failure, type Provider, TIMEOUT_MILLIS } from "./provider.ts"

const error = Schema.Literals(["declined", "no answer"])
const schemas = { success: Schema.Array(Schema.Int), error }
const named = { ...schemas, payload: { name: Schema.String }, idempotencyKey: ({ name }: { name: string }) => name }

export const Order = Workflow.make("Order", named)
export const Child = Workflow.make("Child", named)

/** A child's name is that of its order, a slash and that of its node. */
export const workflowOf = (execution: string) => execution.includes("/") ? Child : Order

/** What a process sees of the world. */
export interface World {
  readonly provider: Provider
  readonly nextAnswer: (execution: string, name: string) => Answer
  readonly isBroken: (name: string) => boolean
  /** The fibers of a crashed process still run, but nothing that they do reaches the provider. */
  readonly isDead: () => boolean
}

type Services = WorkflowEngine.WorkflowEngine | WorkflowEngine.WorkflowInstance
type Body = Effect.Effect<ReadonlyArray<number>, Failure, Services>

const timeout = (duration: number) =>
  Effect.timeoutOrElse({ duration, orElse: () => Effect.fail("no answer" as const) })

/** Returns the body of the activity `name`. `work` receives the key of that name. */
const attempt = <A>(world: World, name: string, work: (key: string) => Effect.Effect<A, Failure>) =>
  Effect.flatMap(DgenWorkflow.idempotencyKey(name), (key) => {
    if (world.isDead()) return Effect.never
    if (world.isBroken(name)) throw new TypeError(`${name} is broken`)
    return timeout(TIMEOUT_MILLIS)(work(key))
  })

const undo = (world: World, execution: string, { name, undoName }: Request) => (recorded: Option.Option<number>) =>
  Activity.make({
    name: undoName,
    error,
    execute: Effect.gen(function*() {
      const key = yield* DgenWorkflow.idempotencyKey(name)
      if (world.isDead()) return yield* Effect.never
      const receipt = Option.getOrUndefined(recorded) ?? world.provider.find(key)
      if (receipt === undefined) return
      yield* attempt(world, undoName, (undoKey) => world.provider.undo(execution, undoName, receipt, undoKey))
    }).pipe(
      Effect.catchIf((failure) => failure === "declined", (cause) => Effect.die(new Jobs.PermanentFailure({ cause })))
    )
  }).pipe(Activity.retry({ schedule: Schedule.spaced(1_500), times: 1 }), Effect.orDie)

const interpretRequest = (world: World, execution: string, node: Request): Body => {
  const { name, retries } = node
  const execute = attempt(world, name, (key) => world.provider.request(execution, name, key))
  return DgenWorkflow.compensable(Activity.make({ name, success: Schema.Int, error, execute }), {
    retry: { schedule: Schedule.spaced(1_500), times: retries, while: (failure) => failure !== "declined" },
    compensate: undo(world, execution, node)
  }).pipe(Effect.map((receipt) => [receipt]))
}

const interpretChoice = ({ kind, name }: Choice, first: Body, second: Body): Body => {
  switch (kind) {
    case "afterRefusal":
      return Effect.catchIf(first, (failure) => failure === "declined", () => second)
    case "afterError":
      return Effect.catch(first, () => second)
    case "afterTimeout":
      return Effect.timeoutOrElse(first, { duration: TIMEOUT_MILLIS / 2, orElse: () => second })
    case "race":
      return Effect.race(first, second)
    case "namedRace":
      return DurableDeferred.raceAll({ ...schemas, name, effects: [first, second] })
  }
}

const together = (parts: ReadonlyArray<Body>, concurrency: number): Body =>
  Effect.map(Effect.all(parts, { concurrency }), (receipts) => receipts.flat())

const interpretGroup = ({ kind }: Group, parts: ReadonlyArray<Body>): Body => {
  if (kind === "all" || kind === "pool") return together(parts, 2)
  if (kind === "deadline") return timeout(TIMEOUT_MILLIS / 2)(together(parts, 1))
  if (kind !== "fork" && kind !== "forkDetach") return together(parts, 1)
  const forked = kind === "fork" ? Effect.forkChild(parts[0]!) : Effect.forkDetach(parts[0]!)
  return Effect.flatMap(forked, (fiber) => together([...parts.slice(1), Fiber.join(fiber)], 1))
}

const interpret = (world: World, execution: string, node: Node): Body => {
  const { name } = node
  const parts = "parts" in node ? node.parts.map((part) => interpret(world, execution, part)) : []
  switch (node.kind) {
    case "request":
      return interpretRequest(world, execution, node)
    case "sleep":
      return Effect.as(Effect.sleep(node.millis), [])
    case "ship": {
      const ship = () => world.nextAnswer(execution, name) === "ok" ? Effect.void : Effect.fail("declined" as const)
      return Effect.as(Activity.make({ name, error, execute: Effect.delay(Effect.suspend(ship), node.millis) }), [])
    }
    case "afterRefusal":
    case "afterError":
    case "afterTimeout":
    case "race":
    case "namedRace":
      return interpretChoice(node, parts[0]!, parts[1]!)
    case "child":
      return Effect.as(Child.execute({ name: `${execution}/${name}` }), [])
    default:
      return interpretGroup(node, parts)
  }
}

export const workersOf = (world: World, { root, suspendsOnFailure }: Saga) => {
  const notify = Activity.make({ name: FINALIZER, execute: Effect.orDie(attempt(world, FINALIZER, () => Effect.void)) })
  const order = Effect.fnUntraced(function*({ name }: { readonly name: string }) {
    yield* Workflow.addFinalizer(() => notify)
    const receipts = yield* interpret(world, name, root)
    return world.isBroken(RESULT) ? [19.99 * 100] : receipts
  })
  const child = ({ name }: { readonly name: string }) =>
    interpret(world, name, {
      ...nodesOf(root).find((node) => name.endsWith(`/${node.name}`)) as Group,
      kind: "sequence"
    })
  return Layer.merge(Order.annotate(Workflow.SuspendOnFailure, suspendsOnFailure).toLayer(order), Child.toLayer(child))
}
