import java.math.BigInteger;
import java.util.stream.IntStream;

/** Keeps the compilers, the garbage collector and several threads busy. */
public class Sums {
    public static void main(String[] args) {
        IntStream.range(0, 16).parallel().mapToObj(Sums::sum).forEachOrdered(System.out::println);
    }

    static int sum(int seed) {
        BigInteger product = BigInteger.ONE;
        for (int factor = 1; factor < 6000; factor++)
            product = product.multiply(BigInteger.valueOf(factor + seed));
        return product.toString().chars().sum();
    }
}
