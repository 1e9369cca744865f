/**
 * V8 takes a function literal that is assigned to a property for a method, and allocates it in the old generation. All that
 * such a closure refers to then survives until a full collection. Name the function first, and assign the name.
 */
import { expect, it } from "@effect/vitest"
import { globSync, readFileSync } from "node:fs"

const ASSIGNED_LITERAL = /\w(\.#?\w+|\[[\w.]+\]) = (async )?(function|\([^()]*\)(: [^=]+)? =>)/

/** The code that runs for every call, transaction, job or step. */
const HOT_PATHS = [
  "src/internal/{store,queue,jobs,workflows}/**/*.ts",
  "src/internal/backend/{embedded,sqlite,foundationdb}/*.ts",
  "src/internal/backend/postgres/{common,driver}/*.ts",
  "src/internal/base/{background,runtime}/*.ts",
  "src/internal/server/{api,state,storage}/**/*.ts",
  "src/internal/server/core/{client,direct,handlers,instance,pipeline,replies}/*.ts",
  "src/internal/server/extensions/{admission,transactional}/*.ts"
]

it("the hot paths assign no function literal to a property", () => {
  const files = globSync(HOT_PATHS)
  expect(HOT_PATHS.filter((pattern) => globSync(pattern).length === 0)).toEqual([])
  expect(files.filter((file) => ASSIGNED_LITERAL.test(readFileSync(file, "utf8")))).toEqual([])
})
