/** Runs before each test file. A test draws the same numbers whether it runs alone or after others. */
import { beforeEach, TestRunner } from "vitest"
import { seedMathRandom } from "./seed.ts"

seedMathRandom(TestRunner.getCurrentSuite().file.name)

beforeEach(({ task }) => seedMathRandom(task.fullName))
