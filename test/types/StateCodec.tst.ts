/** Annotated schemas keep their types. */
import { Schema } from "effect"
import { StateCodec } from "effect-dgen"
import { expect, it } from "tstyche"

class Point extends Schema.Class<Point>("Point")({ x: Schema.Finite }) {}
const Item = Schema.Struct({ id: Schema.String, point: Point })

it("a StateCodec annotation preserves the type of its schema", () => {
  const State = Schema.Struct({
    point: StateCodec.term(Point),
    optional: Schema.optionalKey(StateCodec.term(Item)),
    items: StateCodec.components(Schema.Array(StateCodec.assigns(Item)))
  })
  expect<typeof State.Type>().type.toBe<{
    readonly point: Point
    readonly optional?: { readonly id: string; readonly point: Point }
    readonly items: ReadonlyArray<{ readonly id: string; readonly point: Point }>
  }>()
  expect(StateCodec.term(Item).fields).type.toBe<typeof Item.fields>()
})
