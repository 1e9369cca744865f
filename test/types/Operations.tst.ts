import type * as Duration from "effect/Duration"
import { describe, expect, test } from "tstyche"
import { auditOperations } from "../../src/internal/tools/admin/audit/operations.ts"
import { toStream } from "../../src/internal/tools/admin/operation/operation.ts"
import { serverOperations } from "../../src/internal/tools/admin/servers/operations.ts"
import type { MutationBody, OnlyFieldsOf } from "../../src/internal/tools/dashboard/api/types.ts"
import type * as Tuple from "../../src/Tuple.ts"

describe("the function of an admin operation", () => {
  const { call } = serverOperations.get

  test("fits a public type with its arguments and options", () => {
    expect(call).type.toBeAssignableTo<(name: string, tuid: Tuple.Tuple, options?: { full?: boolean }) => unknown>()
    expect(auditOperations.setRetention.call).type.toBeAssignableTo<(retention: Duration.Input) => unknown>()
  })

  test("fits no public type whose arguments are wrong, swapped or missing", () => {
    expect(call).type.not.toBeAssignableTo<(name: number, tuid: Tuple.Tuple) => unknown>()
    expect(call).type.not.toBeAssignableTo<(tuid: Tuple.Tuple, name: string) => unknown>()
    expect(call).type.not.toBeAssignableTo<(name: string) => unknown>()
  })

  test("fits no public type with a misspelt or mistyped option", () => {
    type WithOptions<Options> = (name: string, tuid: Tuple.Tuple, options?: Options) => unknown
    expect(call).type.not.toBeAssignableTo<WithOptions<{ values?: boolean; ful?: boolean }>>()
    expect(call).type.not.toBeAssignableTo<WithOptions<{ full?: string }>>()
    expect(toStream(serverOperations.list)).type.not.toBeAssignableTo<(options?: { limit?: string }) => unknown>()
  })
})

declare const send: <const Body extends MutationBody>(body: OnlyFieldsOf<Body["operation"], Body>) => void

test("the body of a dashboard button has an existing operation, and only its fields", () => {
  const misspelt = { definition: "Cart", tuit: "ada" }
  expect(send).type.toBeCallableWith({ operation: "servers.kill", definition: "Cart", tuid: "ada" })
  expect(send).type.not.toBeCallableWith({ operation: "server.kill", definition: "Cart", tuid: "ada" })
  expect(send).type.not.toBeCallableWith({ operation: "servers.kill", ...misspelt })
  expect(send).type.not.toBeCallableWith({ operation: "servers.kill", definition: "Cart", tuid: "ada", force: true })
})
