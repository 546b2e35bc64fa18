"""Prints 100,000 payments of 1,000 customers. Every tenth payment appears twice."""

for number in range(100_000):
    row = f"payment-{number},customer-{number % 1_000:03}@example.com,{100 + number % 7}"
    print(row)
    if number % 10 == 0:
        print(row)
