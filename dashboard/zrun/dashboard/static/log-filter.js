// The filter of the log viewer.

import { parameter, route, setParameters } from "./address.js";
import { useState } from "./html.js";

/** The typed ranks as `zrun logs --rank` takes them. The page itself writes ranges with a dash, and typing may be under way. */
export const rankList = (typed) => typed.replaceAll("–", "-").replace(/(\d)\s+(?=\d)/g, "$1,").replace(/\s/g, "").replace(/[,-]$/, "");

/** The user's choices are in the address. How the lines are fetched, such as after a pause in typing, is not. */
export function useFilter() {
  const [fetching, setFetching] = useState({});
  const texts = Object.fromEntries(["rank", "attempt", "level", "grep"].map((name) => [name, parameter(name)]));
  const { query } = route.value;
  const setFilter = ({ typed, tail, reloads, ...choices }) => {
    setFetching({ typed, tail, reloads });
    setParameters(choices);
  };
  return [{ ...texts, first: query.has("first"), start: query.has("start"), ...fetching }, setFilter];
}
