/**
 * Type tests for jobs. Transactional operations require only `Transaction`, and job data has exactly the schema's type.
 */
import {
  Context,
  type DateTime,
  Effect,
  type Layer,
  type Option,
  Result,
  Schema,
  type Scope,
  type Stream
} from "effect"
import { type BackendError, Jobs, type Tenant, type Transaction } from "effect-dgen"
import { describe, expect, it } from "tstyche"

const Work = Jobs.make("work", { data: Schema.Struct({ url: Schema.String, done: Schema.Number }) })
type Data = { readonly url: string; readonly done: number }

declare const job: Jobs.Job<Data>
declare const time: DateTime.Utc
class Mailer extends Context.Service<Mailer, { readonly send: Effect.Effect<void> }>()("Mailer") {}

const add = Work.add("id", { url: "", done: 0 })
const finish = Work.finish(job)
const accept = Work.accept()
const subscribe = Work.subscribe("id")
const changes = Work.changes("id")

describe("adding jobs", () => {
  it("add is a transaction effect with typed errors", () => {
    expect<Effect.Services<typeof add>>().type.toBe<Transaction.Transaction>()
    expect<Effect.Error<typeof add>>().type.toBe<
      Jobs.JobExists | Jobs.ParentNotFound | Jobs.JobTooLarge
    >()
    expect<Effect.Success<typeof add>>().type.toBe<Jobs.AddResult>()
  })

  it("add accepts data of the schema's type, any tuple element as id, and a DateTime or number as time", () => {
    expect(Work.add).type.not.toBeCallableWith("id", { url: "" })
    expect(Work.add).type.not.toBeCallableWith("id", { url: "", done: "0" })
    expect(Work.add).type.not.toBeCallableWith({}, { url: "", done: 0 })
    expect(Work.add).type.toBeCallableWith(["id", 1], { url: "", done: 0 }, { scheduledAt: time })
    expect(Work.add).type.toBeCallableWith(1n, { url: "", done: 0 }, { scheduledAt: 5, ifExists: "ignore" })
    expect(Work.add).type.not.toBeCallableWith("id", { url: "", done: 0 }, { ifExists: "replace" })
  })

  it("dependsOn accepts jobs of any type, and each dependency's result is typed by its job type", () => {
    const data = { url: "", done: 0 }
    const Other = Jobs.make("other", { data: Schema.String })
    expect(Work.add).type.toBeCallableWith("id", data, { dependsOn: { job: Other, id: 1 }, onParentFailure: "run" })
    expect(Work.add).type.toBeCallableWith("id", data, { dependsOn: [{ job: Other, id: 1 }, { job: Work, id: ["x"] }] })
    expect(Work.add).type.not.toBeCallableWith("id", data, { dependsOn: { job: Other } })
    expect(Work.add).type.not.toBeCallableWith("id", data, { dependsOn: "other" })
    expect(Work.add).type.not.toBeCallableWith("id", data, { onParentFailure: "wait" })
    const results = Work.results("id", Other)
    expect<Effect.Success<typeof results>>().type.toBe<ReadonlyArray<Jobs.ParentResult<string>>>()
    Work.layerWorker((_, { results }) =>
      Effect.gen(function*() {
        for (const result of yield* results(Other)) {
          if (result.state === "finished") expect(result.data).type.toBe<string>()
          else expect(result.data).type.toBe<undefined>()
        }
      })
    )
  })

  it("getData returns data of the schema's type", () => {
    const get = Work.getData("id")
    expect<Effect.Success<typeof get>>().type.toBe<Data>()
  })
})

describe("job type options", () => {
  it("a rate limit requires a limit and a window", () => {
    const data = Schema.Number
    expect(Jobs.make).type.toBeCallableWith("a", { data, rateLimit: { limit: 1, window: "1 second" } })
    expect(Jobs.make).type.toBeCallableWith("a", { data, rateLimitPerConcurrencyKey: { limit: 1, window: 5 } })
    expect(Jobs.make).type.not.toBeCallableWith("a", { data, rateLimit: { limit: 1 } })
    expect(Jobs.make).type.not.toBeCallableWith("a", { data, rateLimit: 5 })
  })
})

describe("processing", () => {
  it("finish fails with LeaseError and requires only Transaction", () => {
    expect<Effect.Error<typeof finish>>().type.toBe<Jobs.LeaseError>()
    expect<Effect.Services<typeof finish>>().type.toBe<Transaction.Transaction>()
  })

  it("accept requires a tenant and returns a job with typed data", () => {
    expect<Effect.Success<typeof accept>>().type.toBe<Option.Option<Jobs.Job<Data>>>()
    expect<Effect.Error<typeof accept>>().type.toBe<Jobs.InvalidOption | BackendError.BackendError>()
    expect<Effect.Services<typeof accept>>().type.toBe<Tenant.Tenant>()
  })

  it("updateProgress takes a function from data to data", () => {
    expect(Work.updateProgress).type.toBeCallableWith(job, (data: Data) => data)
    expect(Work.updateProgress).type.not.toBeCallableWith(job, (data: Data) => data.done)
  })

  it("a batch handler receives typed jobs and returns one result per job, or void", () => {
    const layer = Work.layerBatchWorker((jobs, { stopping }) =>
      Effect.gen(function*() {
        expect(jobs).type.toBe<ReadonlyArray<Jobs.Job<Data>>>()
        expect(stopping).type.toBe<Effect.Effect<void>>()
        yield* (yield* Mailer).send
        return jobs.map(({ data }) => data.done > 0 ? Result.succeed(Jobs.finalData(data)) : Result.fail("not yet"))
      })
    )
    expect(layer).type.toBe<Layer.Layer<never, Jobs.InvalidOption, Tenant.Tenant | Mailer>>()
    expect(Work.layerBatchWorker).type.toBeCallableWith(() => Effect.void, { maxJobs: 5, maxWait: "1 second" })
    expect(Work.layerBatchWorker).type.not.toBeCallableWith(() => Effect.succeed([Result.succeed(5)]))
    expect(Work.layerBatchWorker).type.not.toBeCallableWith(() => Effect.succeed(5))
  })

  it("layerWorker requires the services of its handler, which returns final data or void", () => {
    const worker = Work.layerWorker((job) =>
      Effect.as(Effect.flatMap(Mailer, ({ send }) => send), Jobs.finalData(job.data))
    )
    expect(worker).type.toBe<Layer.Layer<never, Jobs.InvalidOption, Tenant.Tenant | Mailer>>()
    expect(Work.layerWorker).type.not.toBeCallableWith(() => Effect.succeed(5))
    expect(Work.layerWorker).type.toBeCallableWith(() => Effect.fail("any error"))
  })

  it("a handler cannot return bare data, and the compiler's message says what to write", () => {
    const data: Data = { url: "a", done: 1 }
    // @ts-expect-error or Jobs.finalData(data)
    Work.layerWorker(() => Effect.succeed(data))
    // @ts-expect-error or Jobs.finalData(data)
    Work.layerBatchWorker(() => Effect.succeed([Result.succeed(data)]))
    expect(Work.layerWorker).type.not.toBeCallableWith(() => Effect.succeed({ data }))
    expect(Work.layerWorker).type.not.toBeCallableWith(() => Effect.succeed(Jobs.finalData(5)))
    expect(Work.layerBatchWorker).type.not.toBeCallableWith(() => Effect.succeed([Jobs.finalData(data)]))
  })

  it("final data keeps the types of literals and of mutable arrays", () => {
    const Steps = Jobs.make("steps", {
      data: Schema.Struct({ step: Schema.Literals(["new", "done"]), lines: Schema.mutable(Schema.Array(Schema.Int)) })
    })
    Steps.layerWorker(() => Effect.succeed(Jobs.finalData({ step: "done", lines: [1] })))
    Steps.layerWorker(() => Effect.succeed(1).pipe(Effect.map((n) => Jobs.finalData({ step: "done", lines: [n] }))))
    Steps.layerWorker(Effect.fnUntraced(function*({ data }) {
      yield* Effect.void
      if (data.step === "new") return Jobs.finalData({ step: "done", lines: [] })
    }))
  })
})

describe("subscriptions", () => {
  it("subscribe requires a scope, and changes does not", () => {
    expect<Effect.Services<typeof subscribe>>().type.toBe<Scope.Scope | Tenant.Tenant>()
    expect<Stream.Services<typeof changes>>().type.toBe<Tenant.Tenant>()
  })

  it("a change has typed data unless the job was removed", () => {
    const check = (change: Jobs.Change<Data>) => {
      if (change.state === "removed") expect(change.data).type.toBe<undefined>()
      else expect(change.data).type.toBe<Data>()
    }
    expect(check).type.toBe<(change: Jobs.Change<Data>) => void>()
  })
})

describe("results and errors", () => {
  it("an invalid id is a typed error only outside a transaction", () => {
    const remove = Work.remove("id")
    expect<Effect.Error<typeof finish>>().type.toBe<Jobs.Halt | Jobs.JobTooLarge>()
    expect<Effect.Error<ReturnType<typeof Work.release>>>().type.toBe<Jobs.Halt>()
    expect<Effect.Error<typeof Work.counts>>().type.toBe<never>()
    expect<Effect.Error<typeof Work.pause>>().type.toBe<never>()
    expect<Effect.Error<typeof remove>>().type.toBe<Jobs.JobNotFound>()
    expect<Jobs.InvalidOption>().type.toBeAssignableTo<Effect.Error<typeof subscribe>>()
  })

  it("list returns a Page, and times are DateTime.Utc", () => {
    const list = Work.list({ cursor: undefined })
    expect<Effect.Success<typeof list>>().type.toBe<Jobs.Page<Jobs.ListedJob<Data>>>()
    expect<Jobs.ListedJob<Data>["endedAt"]>().type.toBe<DateTime.Utc | undefined>()
    expect(job.scheduledAt).type.toBe<DateTime.Utc>()
  })
})

describe("job schemas", () => {
  it("Jobs.make rejects a schema that requires services", () => {
    type CodecWithServices = Schema.Codec<string, string, Mailer, never>
    expect(Jobs.make).type.not.toBeCallableWith("work", { data: Schema.String as unknown as CodecWithServices })
  })
})
