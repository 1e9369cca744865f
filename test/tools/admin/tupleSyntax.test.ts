/** Tests that the text form of a name, as shown by the CLI and the dashboard, identifies exactly that name. */
import { assert, it } from "@effect/vitest"
import { Result } from "effect"
import { Admin, Tuple } from "effect-dgen"
import { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import { parseElementArgument } from "../../../src/internal/tools/admin/display/tupleSyntax.ts"
import { seeds } from "../../support/seed.ts"
import { identity, tuples } from "../../support/similarNames.ts"

const NUMBERS: Tuple.Tuple = [
  new Tuple.Double(-0),
  1e21,
  2 ** 53,
  2n ** 53n,
  NaN,
  new Tuple.Double(1),
  new Tuple.Float(0.1),
  Tuple.Double.fromBits(0xfff8000000000001n),
  Tuple.Float.fromBits(0x7fc00001)
]

it("parseTuid returns the tuid that formatTuid formatted", () => {
  for (const seed of seeds(200)) {
    for (const tuid of [NUMBERS, ...tuples(new SeededRandom(seed))]) {
      const text = Admin.formatTuid(tuid)
      assert.strictEqual(identity(Result.getOrThrow(Admin.parseTuid(text))), identity(tuid), `seed ${seed}: ${text}`)
    }
  }
})

it("an argument that only resembles a number is parsed as a string", () => {
  for (const text of ["1.0", "1e3", "1.50", " 1", "1e999", "00000000000000000000012345678901234567890"]) {
    assert.strictEqual(parseElementArgument(text), text)
  }
  assert.deepStrictEqual(["1", "-1.5", "\"1\"", "[ 1 ]"].map(parseElementArgument), [1, -1.5, "1", [1]])
})
